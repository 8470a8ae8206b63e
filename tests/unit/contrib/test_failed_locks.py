"""Blocking locks, and those of the adapters, while a node refuses calls."""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from dogpile.cache import make_region

from cacheservice import SyncClient
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.shared import client as shared_client
from cacheservice.errors import CacheServiceError, LockUnavailable, Overloaded, PermissionDenied
from cacheservice.server.requests.admission import Admission
from cacheservice.testing import LocalCluster, wait_until
from cacheservice.util import exits


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with LocalCluster(1) as cluster:
        yield cluster.addresses[0]
        for shared in shared_client._clients.values():
            shared.client.close()


@contextmanager
def refusing(error: type[CacheServiceError] = Overloaded) -> Iterator[None]:
    def refuse(*_: object) -> None:
        raise error("refused")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Admission, "check", refuse)
        yield


def test_django_repeats_a_release_but_not_against_a_later_holder_of_its_token(address: str) -> None:
    cache = CacheServiceCache(address, {"OPTIONS": {"timeout": 0.2}})
    patient = CacheServiceCache(address, {"OPTIONS": {"timeout": 10}})
    lost, held, later = cache.lock("lost"), cache.lock("held"), patient.lock("lost")
    assert lost.acquire(token="host")
    assert held.acquire()
    patient.delete("lost")
    assert later.acquire(token="host")
    with refusing():
        lost.release()
        held.release()
    wait_until(lambda: not patient.lock("held").locked(), "the lock is free")
    assert later.owned()


@pytest.mark.parametrize("reason", ["refused", "the client is closed", "the process ends", "too many"])
def test_a_release_that_is_given_up_is_an_error(
    address: str, reason: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exits, "_callbacks", {})
    if reason == "too many":
        monkeypatch.setattr("cacheservice.client.locks.MAX_REPEATED_RELEASES", 0)
    cache = SyncClient(address, timeout=10 if reason == "refused" else 0.2)
    assert (lock := cache.lock(reason)).acquire()
    with refusing(PermissionDenied if reason == "refused" else Overloaded), cache:
        assert lock.release()
        if reason == "the process ends":
            exits.run()
    [error] = [each.message for each in caplog.records if each.levelname == "ERROR"]
    assert f"deleted: {reason}" in error


@pytest.mark.slow
async def test_dogpile_has_one_holder_when_a_node_leaves() -> None:
    async with LocalCluster(2) as cluster:
        first, second = (
            make_region().configure(
                "cacheservice", arguments={"targets": cluster.addresses, "timeout": each, "secret": "s"}
            )
            for each in (10, 9)
        )
        pairs: list[Any] = [
            (first.backend.get_mutex(key), second.backend.get_mutex(key)) for key in "abcdefghijkl"
        ]
        assert await asyncio.to_thread(lambda: all(mine.acquire() for mine, _ in pairs))
        await cluster.remove("n1")
        assert not await asyncio.to_thread(lambda: any(other.acquire(wait=False) for _, other in pairs))
        await asyncio.to_thread(lambda: [mine.release() for mine, _ in pairs])


@pytest.mark.slow
def test_a_minority_grants_only_the_lock_of_dogpile(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.server.peers.gossip._SEND_TIMEOUT_SECONDS", 0.5)
    monkeypatch.setattr(shared_client, "_clients", {})
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        LocalCluster(seeds=[f"127.0.0.1:{silent.getsockname()[1]}"], join_timeout_seconds=0) as cluster,
        SyncClient(cluster.addresses, timeout=60) as client,
    ):
        [address] = cluster.addresses
        django = CacheServiceCache(address, {"OPTIONS": {"timeout": 60}})
        region = make_region().configure(
            "cacheservice", arguments={"targets": address, "timeout": 60, "secret": "s"}
        )
        try:
            for lock in (client.lock("job", wait=0), django.lock("job", blocking_timeout=0)):
                with pytest.raises(LockUnavailable, match="cacheservice forget"):
                    lock.acquire()
            assert region.get_or_create("k", lambda: client.get("dogpile:_dogpile_lock:k") is not None)
        finally:
            for shared in shared_client._clients.values():
                shared.client.close()
