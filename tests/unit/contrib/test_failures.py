"""Each write of each adapter, under each failure: no other key changes, and no old value stays unseen."""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from itertools import cycle
from typing import Any, NamedTuple

import pytest
from dogpile.cache import make_region

from cacheservice import SyncClient
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.fastapi import ResponseCache
from cacheservice.contrib.shared import client as shared_client
from cacheservice.contrib.shared import failed_writes
from cacheservice.errors import CacheServiceError, NamespaceFull, Overloaded, PermissionDenied
from cacheservice.server.requests.admission import Admission
from cacheservice.testing import LocalCluster, wait_until
from tests.unit.contrib.conftest import close_adapters

pytestmark = pytest.mark.slow

OLD = b"1"
NEW = b"new" * 200
ALL = ("page", "session", "lock")
NAMESPACES = {"evicting": {"share": 0.01}, "retained": {"share": 0.01, "policy": "noeviction"}}


class Adapters:
    """All adapters, with keys that begin with `scope`."""

    def __init__(self, address: str, namespace: str, name: str, **options: Any) -> None:
        self.scope = f"{namespace}:{name}:1"
        options["timeout"] = 0.3
        params = {"KEY_PREFIX": name, "OPTIONS": {"namespace": namespace, **options}}
        self.django = CacheServiceCache(address, params)
        arguments = {"targets": address, "namespace": self.scope, **options}
        self.dogpile = make_region().configure("cacheservice", arguments={**arguments, "secret": "s"})
        self.responses = ResponseCache(address, namespace=self.scope, **options)


class Write(NamedTuple):
    call: Callable[[Adapters], object]
    deletes: tuple[str, ...] = ()
    """The keys that it is meant to remove. Otherwise it changes "page"."""


WRITES = {
    "set": Write(lambda to: to.django.set("page", NEW)),
    "set_many": Write(lambda to: to.django.set_many({"page": NEW, "new": NEW})),
    "incr": Write(lambda to: to.django.incr("page")),
    "incr_version": Write(lambda to: to.django.incr_version("page"), ("page",)),
    "touch": Write(lambda to: to.django.touch("page", 0), ("page",)),
    "delete": Write(lambda to: to.django.delete("page"), ("page",)),
    "delete_many": Write(lambda to: to.django.delete_many(["page", "new"]), ("page",)),
    "delete_pattern": Write(lambda to: to.django.delete_pattern("*age*"), ("page",)),
    "clear": Write(lambda to: to.django.clear(), ALL),
    "dogpile_set": Write(lambda to: to.dogpile.set("page", NEW)),
    "dogpile_set_multi": Write(lambda to: to.dogpile.set_multi({"page": NEW, "new": NEW})),
    "dogpile_delete": Write(lambda to: to.dogpile.delete("page"), ("page",)),
    "fastapi_tag": Write(lambda to: asyncio.run(to.responses.invalidate_tag(f"{to.scope}:page")), ("page",)),
}


def end_process() -> None:
    for shared in shared_client._clients.values():
        shared.failed_writes.close()


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    monkeypatch.setattr(shared_client, "_clients", {})
    monkeypatch.setattr(failed_writes, "RETRY_SECONDS", 0.01)
    monkeypatch.setattr("cacheservice.client.commands.EXPORT_SECONDS", 0)
    limit = len(NEW) - 1 if "too large" in request.node.name else 10_000
    with LocalCluster(1, max_memory="16MiB", max_value_bytes=limit, namespaces=NAMESPACES) as started:
        yield started
        close_adapters()


def begin(failure: str, cluster: LocalCluster, direct: SyncClient[bytes], until: ExitStack) -> None:
    def refuse(*_: object) -> None:
        raise Overloaded("busy") if failure == "overload" else PermissionDenied("no")

    if failure in ("overload", "no rights"):
        until.enter_context(pytest.MonkeyPatch.context()).setattr(Admission, "check", refuse)
    elif failure == "full namespace":
        for size in (10_000, 100, 1):
            with suppress(NamespaceFull):
                for number in range(1_000):
                    direct.set(f"retained:{size}-{number}", bytes(size))
    elif failure != "too large":
        stall = threading.Barrier(2)
        assert cluster._loop is not None
        cluster._loop.call_soon_threadsafe(lambda: (stall.wait(), stall.wait()))
        stall.wait()
        until.callback(stall.wait)
        if failure == "end of the process":
            until.callback(end_process)


@pytest.mark.parametrize(
    ("failure", "routing"),
    [
        ("stall", "direct"),
        ("stall", "proxy"),
        ("stall before the first call", "direct"),
        ("end of the process", "direct"),
        ("overload", "direct"),
        ("no rights", "direct"),
        ("too large", "direct"),
        ("full namespace", "proxy"),
    ],
)
def test_a_failure_harms_no_other_key_and_leaves_no_old_value(
    cluster: LocalCluster, failure: str, routing: str, caplog: pytest.LogCaptureFixture
) -> None:
    [address] = cluster.addresses
    cases = [
        (Adapters(address, namespace, name, routing=routing), write)
        for namespace in NAMESPACES
        for name, write in WRITES.items()
    ]
    is_informed = failure != "stall before the first call"
    with SyncClient(address, timeout=20) as direct:
        for key in (f"{to.scope}:{name}" for to, _ in cases for name in ALL):
            direct.set(key, OLD, tags=[key])
        for shared in shared_client._clients.values() if is_informed else ():
            wait_until(partial(has_learned, shared), "the adapter knows the namespaces")
        with ExitStack() as until, ThreadPoolExecutor(len(cases)) as threads:
            begin(failure, cluster, direct, until)
            errors = [call.exception() for call in [threads.submit(write.call, to) for to, write in cases]]
        clients = shared_client._clients.values()
        wait_until(lambda: not any(each.failed_writes for each in clients), "all is made up for")
        logged = "".join(each.message for each in caplog.records if each.levelno == logging.ERROR)
        for (to, write), error in zip(cases, errors, strict=True):
            found = {name: direct.get(f"{to.scope}:{name}") for name in ALL}
            named, is_retained = write.deletes or ("page",), to.scope.startswith("retained:")
            assert all(found[name] == OLD for name in ALL if name not in named), to.scope
            assert error is None or isinstance(
                error, (CacheServiceError, ValueError) if is_retained else ValueError
            )
            is_logged = to.scope.removesuffix("1") in logged and not (is_retained and is_informed)
            assert error or is_logged or OLD not in map(found.get, named), to.scope
            if is_retained and not write.deletes:
                assert found["page"] is not None, to.scope
        assert direct.get_many([f"retained:incr_version:{version}:page" for version in (1, 2)])


def test_a_pattern_is_deleted_although_every_other_request_is_refused(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, turns = CacheServiceCache(cluster.addresses, {"OPTIONS": {"timeout": 20}}), cycle([False, True])
    cache.set_many(dict.fromkeys(map(str, range(300)), 1))

    def limit(*_: object) -> None:
        if next(turns):
            raise Overloaded("busy")

    monkeypatch.setattr("cacheservice.client.commands.EXPORT_SECONDS", 20)
    monkeypatch.setattr(Admission, "check", limit)
    assert cache.delete_pattern("*") == 300


def has_learned(shared: shared_client.SharedClient) -> bool:
    return shared.get("evicting:set:1:lock") == OLD and shared._retention.covers("retained:")
