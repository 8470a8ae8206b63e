"""An adapter that hides a failed write makes up for it."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import httpx
import pytest
from dogpile.cache.api import NO_VALUE
from fastapi import FastAPI

from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.fastapi import ResponseCache
from cacheservice.contrib.shared import client as shared_client
from cacheservice.contrib.shared import failed_writes
from cacheservice.errors import Unavailable
from cacheservice.testing import NodeProcess, wait_until
from tests.e2e.commands import run
from tests.unit.client.tenancy import TENANTS, acting_for
from tests.unit.contrib.conftest import NOBODY, close_adapters, open_circuit
from tests.unit.contrib.django_cache import cache_at
from tests.unit.contrib.dogpile_region import region_at


@pytest.fixture(autouse=True)
def _no_retries(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Gives the test clients of its own, whose threads remove nothing before `close`."""
    monkeypatch.setattr(failed_writes, "RETRY_SECONDS", 3_600)
    monkeypatch.setattr(shared_client, "_clients", {})
    yield
    close_adapters()


WRITES: dict[str, Callable[[CacheServiceCache], object]] = {
    "set": lambda cache: cache.set("a", 2),
    "expire": lambda cache: cache.set("a", 2, 0),
    "set_many": lambda cache: cache.set_many({"a": 2, "b": 2}),
    "delete": lambda cache: asyncio.run(cache.adelete("a")),
    "delete_many": lambda cache: cache.delete_many(iter("ab")),
    "delete_pattern": lambda cache: cache.delete_pattern("a*"),
    "clear": lambda cache: cache.clear(),
}


@pytest.mark.parametrize("name", WRITES)
def test_the_key_is_a_miss_until_it_is_deleted(node: str, name: str) -> None:
    cache, other = cache_at(node, "missed"), cache_at(node, "missed", timeout=9)
    cache.set("a", 1)
    with open_circuit(cache):
        WRITES[name](cache)
    assert (cache.get("a"), cache.get_many(["a"]), cache.has_key("a")) == (None, {}, False)
    assert (cache.keys("a"), cache.ttl("a"), other.get("a")) == ([], 0, 1)
    cache._shared.failed_writes.close()
    assert other.get("a") is None


@pytest.mark.parametrize("name", ["delete", "clear"])
@pytest.mark.parametrize(
    ("later", "result", "value"),
    [
        (lambda cache: cache.set("a", 3), None, 3),
        (lambda cache: cache.add("a", 3), True, 3),
        (lambda cache: cache.get_or_set("a", lambda: 3), 3, 3),
        (lambda cache: asyncio.run(cache.aget_or_set("a", lambda: 3)), 3, 3),
        (lambda cache: cache.touch("a"), False, None),
        (lambda cache: cache.incr("a"), ValueError, None),
        (lambda cache: cache.incr_version("a"), ValueError, None),
    ],
)
def test_a_later_write_finds_no_value_and_stays(
    node: str, name: str, later: Any, result: Any, value: Any
) -> None:
    cache = cache_at(node, "later")
    cache.set("a", 1)
    with open_circuit(cache):
        WRITES[name](cache)
    if result is ValueError:
        with pytest.raises(ValueError, match="not found"):
            later(cache)
    else:
        assert later(cache) == result
    cache._shared.failed_writes.close()
    assert cache.get("a") == value


@pytest.mark.parametrize("is_async", [False, True])
def test_a_load_after_a_failed_write_does_not_undo_a_later_deletion(node: str, is_async: bool) -> None:
    cache, other = cache_at(node, "undone"), cache_at(node, "undone", timeout=9)
    with open_circuit(cache):
        cache.delete("a")

    def load() -> str:
        other.delete("a")
        return "old"

    assert (asyncio.run(cache.aget_or_set("a", load)) if is_async else cache.get_or_set("a", load)) == "old"
    assert other.get("a") is None


def test_with_tenants_a_failed_deletion_of_a_lock_is_repeated(node: str) -> None:
    cache = cache_at(node, "locked", tenants=TENANTS)
    assert cache.lock("job").acquire(blocking=False)
    with open_circuit(cache), acting_for("a"):
        cache.delete("job")
    cache._shared.failed_writes.close()
    assert not cache.lock("job").locked()


def test_conditional_writes_are_not_remembered(node: str) -> None:
    cache = cache_at(node, "conditional")
    cache.set("lock", 1)
    with open_circuit(cache):
        assert not cache.add("lock", 2)
        assert not cache.touch("lock")
        with pytest.raises(ValueError, match="not found"):
            cache.incr("lock")
    assert cache.get("lock") == 1


def test_a_removal_does_not_make_up_for_a_later_failure(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    failed = cache_at(node)._shared.failed_writes
    send = failed._send

    def overtaken(*arguments: Any) -> object:
        results = send(*arguments)
        failed.add("key", ["raced"], "")
        return results

    failed.add("key", ["raced"], "")
    with monkeypatch.context() as patch:
        patch.setattr(failed, "_send", overtaken)
        assert not failed.settle(["raced"])
    assert failed.covers("raced")


def test_beyond_the_bound_a_deletion_raises_and_the_log_says_what_to_flush(
    node: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(failed_writes, "MAX_BYTES", 1_000)
    cache = cache_at(node, "bound")
    cache.set_many(dict.fromkeys(range(20), 1))
    with open_circuit(cache):
        for _ in range(20):
            cache.delete(0)
        assert not caplog.records
        with pytest.raises(Unavailable, match="too many"):
            cache.delete_many(range(20))
    [record] = caplog.records
    assert record.levelname == "ERROR"
    assert "`cacheservice invalidate --prefix django:bound:`" in record.message
    assert len(cache.get_many(range(20))) == 15


def test_failed_sets_leave_room_for_deletions(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failed_writes, "MAX_BYTES", 1_000)
    cache, other = cache_at(node, "room"), cache_at(node, "room", timeout=9)
    cache.set("revoked", 1)
    with open_circuit(cache):
        cache.set_many(dict.fromkeys(range(20), 1))
        cache.delete("revoked")
    cache._shared.failed_writes.close()
    assert other.get("revoked") is None


def test_dogpile_deletes_while_the_process_is_idle(node: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failed_writes, "RETRY_SECONDS", 0.01)
    region, other = region_at(node, namespace="idle"), region_at(node, namespace="idle", timeout=9)
    backend: Any = region.backend
    for write in (lambda key: region.set(key, 2), region.delete):
        region.set("a", 1)
        with open_circuit(backend):
            write("a")
        wait_until(lambda: backend._shared.failed_writes._thread is None, "the thread has ended")
        assert other.get("a") is NO_VALUE


@pytest.mark.parametrize("by", ["path", "tag"])
async def test_responses_bypass_the_cache_after_a_failed_invalidation(node: str, by: str) -> None:
    responses, app, prices = ResponseCache(node, namespace=by, timeout=10), FastAPI(), iter(range(9))
    app.add_middleware(responses.middleware)

    @app.get("/price")
    @responses.cached(ttl=600, tags=["failed prices"], shared=True)
    async def price() -> int:
        return next(prices)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as browser:

        async def twice() -> list[int]:
            return [(await browser.get("/price")).json() for _ in range(2)]

        assert await twice() == [0, 0]
        with open_circuit(responses):
            await (
                responses.invalidate("/price") if by == "path" else responses.invalidate_tag("failed prices")
            )
        assert await twice() == [1, 2]
        responses._shared.failed_writes.close()
        assert await twice() == [3, 3]


PROCESS = """
import os, signal, sys, warnings
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.lifetime import declare_long_lived
from cacheservice.testing import wait_until

declare_long_lived()
warnings.simplefilter("ignore", DeprecationWarning)
cache, other = (CacheServiceCache(sys.argv[1], {{"OPTIONS": {{"timeout": each}}}}) for each in (0.3, 10))
other.set("a", "old")
os.kill({pid}, signal.SIGSTOP)
for _ in range(3):
    cache.get("b")
cache.delete("a")
parent = os.getpid()
if os.fork():
    os._exit(0)
wait_until(lambda: os.getppid() != parent, "the parent has ended")
os.kill({pid}, signal.SIGCONT)
print(other.get("a"), cache.get("a"))
wait_until(lambda: other.get("a") is None, "the key is deleted")
CacheServiceCache("{nobody}", {{"KEY_PREFIX": "gone", "OPTIONS": {{"timeout": 0.05}}}}).delete("a")
"""


@pytest.mark.slow
def test_a_stall_a_fork_and_an_exit(tmp_path: Path) -> None:
    node = NodeProcess(tmp_path, "n1")
    try:
        done = run(PROCESS.format(pid=node.process.pid, nobody=NOBODY), node.address)
    finally:
        node.kill()
    assert done.stdout == "old None\n", done.stderr
    assert "(the process ends)" in done.stderr
    assert "--prefix django:gone:" in done.stderr
