"""Reads of a thread that is the client's only caller: it makes them by itself if nothing goes wrong."""

from __future__ import annotations

import gc
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

import pytest

from cacheservice import JsonCodec, NearCache, SyncClient
from cacheservice.client.sync import direct_reads as direct_reads
from cacheservice.client.sync.direct_reads import WARMUP_READS, DirectReader
from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS

KEYS = [f"lone:{number}" for number in range(50)]
TIMEOUT = 30
"""After a tenth of it without an answer, a thread closes its connections."""


@pytest.fixture
def cache(shared_cluster: ProcessCluster) -> Iterator[SyncClient]:
    with SyncClient(shared_cluster.addresses, timeout=TIMEOUT) as client:
        client.set_many({key: key.encode() for key in KEYS}, ttl=600)
        yield client


def direct_reader(cache: SyncClient[Any]) -> DirectReader:
    assert cache._background is not None
    assert cache._background._direct is not None
    return cache._background._direct


def connected(cache: SyncClient[Any], key: str = KEYS[0]) -> int:
    """Reads until the thread does that by itself; returns to how many nodes it has a connection."""

    def is_connected() -> bool:
        cache.get(key)
        return bool(direct_reader(cache)._calls)

    wait_until(is_connected, "the thread to connect")
    return len(direct_reader(cache)._calls)


def test_it_reads_what_others_read(cache: SyncClient) -> None:
    assert connected(cache) == 1
    assert cache.get_many([*KEYS, "lone:missing"]) == {key: key.encode() for key in KEYS}
    assert len(direct_reader(cache)._calls) == 3
    assert cache.get("lone:missing") is None
    assert cache.get("lone:missing", b"default") == b"default"
    large = os.urandom(3_000_000)
    for value in (b"", b"new", large):
        cache.set("lone:changed", value)
        assert cache.get("lone:changed") == value
        assert cache.get_many(["lone:changed", KEYS[0]]) == {"lone:changed": value, KEYS[0]: KEYS[0].encode()}
    assert len(direct_reader(cache)._calls) == 3
    cache.delete("lone:changed")
    assert cache.get("lone:changed") is None


def test_values_that_cannot_be_decoded_are_missing(cache: SyncClient) -> None:
    with SyncClient(cache.target, timeout=10, codec=JsonCodec()) as other:
        other.set("lone:json", {"a": 1})
        connected(other)
        assert other.get("lone:json") == {"a": 1}
        assert other.get(KEYS[0], "default") == "default"
        assert other.get_many([KEYS[0], "lone:json"]) == {"lone:json": {"a": 1}}


@pytest.mark.parametrize(
    "options",
    [
        {"near_cache": NearCache()},
        {"read_preference": "nearest"},
        {"hedged_reads": True},
        {"routing": "proxy"},
    ],
    ids=lambda options: next(iter(options)),
)
def test_what_reads_need_more_is_left_to_the_client(
    shared_cluster: ProcessCluster, options: dict[str, Any]
) -> None:
    with SyncClient(shared_cluster.addresses, timeout=10, **options) as cache:
        for _ in range(3 * WARMUP_READS):
            assert cache.get("lone:missing") is None
        assert cache._background is not None
        assert cache._background._direct is None or not direct_reader(cache)._calls


def test_threads_get_their_own_responses(cache: SyncClient) -> None:
    def read(number: int) -> None:
        for turn in range(200):
            key = KEYS[(number + turn) % len(KEYS)]
            assert cache.get(key) == key.encode()

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(read, range(16)))


def test_nodes_that_die_or_hang_fail_no_read(impatient_cluster: ProcessCluster) -> None:
    with SyncClient(impatient_cluster.addresses, timeout=6) as cache:
        cache.set_many({key: key.encode() for key in KEYS}, ttl=600)
        connected(cache)
        assert len(cache.get_many(KEYS)) == len(KEYS)
        impatient_cluster.nodes[1].pause()
        began = time.monotonic()
        assert len(cache.get_many(KEYS)) == len(KEYS)
        assert time.monotonic() - began < 6
        impatient_cluster.nodes[1].kill()
        for _ in range(3 * WARMUP_READS):
            assert len(cache.get_many(KEYS)) == len(KEYS)


class Alarm(Exception):
    pass


def test_an_exception_out_of_a_signal_handler_leaves_no_response_behind(cache: SyncClient) -> None:
    """The next read would take the answer to this one for its own."""

    def ring(*_: object) -> None:
        raise Alarm

    before = signal.signal(signal.SIGALRM, ring)
    interrupted = 0
    deadline = time.monotonic() + DEADLINE_SECONDS
    # Python drops exceptions in finalizers and callbacks of the collector.
    gc.disable()
    try:
        for turn in range(30):
            direct_reader(cache)._fallback_until = 0
            connected(cache)
            assert len(cache.get_many(KEYS)) == len(KEYS)
            key = KEYS[turn % len(KEYS)]
            try:
                signal.setitimer(signal.ITIMER_REAL, 0.000_1 + turn % 20 * 0.000_05)
                while time.monotonic() < deadline:
                    assert cache.get(key) == key.encode()
            except Alarm:
                interrupted += 1
            assert cache.get(KEYS[0]) == KEYS[0].encode()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
        gc.enable()
    assert interrupted == 30


def test_the_client_may_be_closed_at_any_point_of_a_read(cache: SyncClient) -> None:
    """By a signal handler in the reading thread, as one that forks the process does."""
    lines = left = 0

    def trace(frame: FrameType, event: str, _: object) -> Callable[..., Any] | None:
        nonlocal left
        if frame.f_code.co_filename != direct_reads.__file__:
            return None
        if event == "line":
            left -= 1
            if left == 0:
                sys.settrace(None)
                reader = direct_reader(cache)
                reader._timeout = 0.001
                cache.close()
        return trace

    while left <= 0:
        lines += 1
        while not (cache.get(KEYS[0]) and direct_reader(cache)._calls):
            pass
        reader = direct_reader(cache)
        if lines % 2:  # It is about to connect.
            reader._close()
            reader._reads = WARMUP_READS
        left = lines
        sys.settrace(trace)
        try:
            assert cache.get_many(KEYS[:2]) == {key: key.encode() for key in KEYS[:2]}
        finally:
            sys.settrace(None)
        assert left > 0 or not reader._calls
    assert lines > 50


def test_unused_connections_are_closed(cache: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(direct_reads, "IDLE_SECONDS", 0.05)
    connected(cache)
    wait_until(lambda: not direct_reader(cache)._calls, "the connections to be closed")
    connected(cache)


def test_reads_are_left_to_the_client_once_it_records_them(
    cache: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The application may set up telemetry after the client was made."""
    monkeypatch.setattr(direct_reads, "IDLE_SECONDS", 0.05)
    connected(cache)
    direct_reader(cache)._client._telemetry.is_enabled = True

    def is_closed() -> bool:
        cache.get(KEYS[0])
        return not direct_reader(cache)._calls

    wait_until(is_closed, "the thread to stop reading by itself")
    for _ in range(3 * WARMUP_READS):
        assert cache.get(KEYS[0]) == KEYS[0].encode()
    assert not direct_reader(cache)._calls


def test_closing_waits_for_the_reader(cache: SyncClient) -> None:
    stop = threading.Event()

    def read() -> None:
        while not stop.is_set():
            assert cache.get(KEYS[0]) == KEYS[0].encode()

    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read)
        for _ in range(20):
            wait_until(lambda: cache._background is not None, "the client to connect again")
            cache.close()
        stop.set()
        reading.result()
