"""What an application's OpenTelemetry SDK gets to see of its clients, against real nodes."""

import asyncio
from contextlib import AsyncExitStack
from inspect import getmembers, iscoroutinefunction
from itertools import groupby
from pathlib import Path

import pytest
from opentelemetry import metrics, trace
from opentelemetry.trace import SpanKind, StatusCode

from cacheservice.client import Client, JsonCodec, NearCache, SyncClient
from cacheservice.errors import InvalidArgument, NotACounter, Unavailable
from cacheservice.telemetry.otel import DURATION_BOUNDARIES, Tally, error_type, server
from cacheservice.testing import LocalCluster, wait_until
from tests.unit.client.application import (
    DEADLINE_SECONDS,
    Application,
    address_fixture,  # noqa: F401
    application_fixture,  # noqa: F401
    attributes,
    cache_fixture,  # noqa: F401
    identity,
    parent,
)
from tests.unit.client.internals import peek_copy
from tests.unit.client.invalidations import NAMESPACES, Coordinator
from tests.waiting import until


async def test_a_call_is_a_span_with_the_attributes_of_database_clients(
    application: Application, cache: Client, address: str
) -> None:
    await cache.set("user:grace@example.org", b"v")
    assert await cache.get("user:grace@example.org") == b"v"
    write, read = application.spans()
    host, port = address.split(":")
    common = {"db.system.name": "cacheservice", "server.address": host, "server.port": int(port)}
    assert (write.name, write.kind, write.status.status_code) == ("set", SpanKind.CLIENT, StatusCode.UNSET)
    assert attributes(write) == {**common, "db.operation.name": "set"}
    assert attributes(read) == {**common, "db.operation.name": "get", "cacheservice.outcome": "hit"}
    assert "grace" not in write.to_json() + read.to_json()


async def test_every_call_is_a_span(application: Application, cache: Client) -> None:
    async def load(_: str) -> bytes:
        return b"v"

    async def load_many(keys: list[str]) -> dict[str, bytes]:
        return dict.fromkeys(keys, b"v")

    async def write(_key: str, _value: bytes) -> None: ...

    await cache.get("a")
    await cache.lookup("a")
    await cache.get_many(key for key in ("a", "b", "a"))
    await cache.set("a", b"1", ttl=60)
    await cache.set_many(values={"a": b"1"}, ttl=60)
    await cache.delete("a")
    await cache.delete_many(keys=iter(["a"]))
    await cache.get_or_load("a", loader=load, ttl=60)
    await cache.get_or_load_many(["a", "b"], loader=load_many)
    await cache.touch("a", ttl=60)
    await cache.incr("c", delta=2)
    await cache.invalidate_tag(tag="t")
    await cache.invalidate_prefix("b")
    assert {entry.key async for entry in cache.scan()} == {"a", "c"}
    assert sum([batch.rows async for batch in cache.export()]) == 2
    # Each page is a span, and a busy node ends its pages early.
    assert [name for name, _ in groupby(application.names())] == [
        *("get", "lookup", "get_many", "set", "set_many", "delete", "delete_many"),
        *("get_or_load", "get_or_load_many", "touch", "incr", "invalidate_tag", "invalidate_prefix", "scan"),
        "export",
    ]
    await cache.write_through("a", b"1", write)
    assert application.names()[-2:] == ["delete", "write_through"]
    await cache.invalidate_tenant("acme")
    assert application.names()[-1] == "invalidate_prefix"
    await cache.publish("topic", b"1")
    await cache.rate_limit("rate", 1, 1)
    await cache.flush_all()
    methods = {name for name, _ in getmembers(Client, iscoroutinefunction) if not name.startswith("_")}
    without = {"close", "export_page", "invalidate_tenant", "scan_page", "sql", "warm"}
    assert methods - {*application.names()} == without, "a new method needs a span"
    sizes = {span.name: attributes(span).get("cacheservice.keys") for span in application.spans()}
    assert {name: size for name, size in sizes.items() if size is not None} == {
        "get_many": 2,
        "set_many": 1,
        "delete_many": 1,
        "get_or_load_many": 2,
    }
    durations = application.points("db.client.operation.duration")
    assert {point.attributes["db.operation.name"] for point in durations} == {*application.names()}
    assert all(point.explicit_bounds == DURATION_BOUNDARIES for point in durations)


async def test_operations_on_collections_are_spans(application: Application, cache: Client) -> None:
    async def load(_: str) -> dict[str, float]:
        await cache.get("a")
        return {"a": 1}

    await cache.sorted_set("feed").get_or_load(load)
    await cache.list("recent").push(b"v")
    spans = {span.name: span for span in application.spans()}
    assert application.names() == ["sorted_set_range", "get", "get_or_load", "list_push"]
    assert parent(spans["get"]) == identity(spans["get_or_load"])
    assert attributes(spans["get_or_load"])["cacheservice.outcome"] == "load"


async def test_the_callers_span_is_the_parent(application: Application, cache: Client) -> None:
    with trace.get_tracer("application").start_as_current_span("request"):
        await asyncio.gather(cache.get("a"), cache.get_many(["b"]))
    await cache.get("c")
    request = application.all_spans()["request"]
    many, one, alone = sorted(application.spans(), key=lambda span: (span.parent is None, -len(span.name)))
    assert (many.name, parent(many)) == ("get_many", identity(request))
    assert (one.name, parent(one)) == ("get", identity(request))
    assert alone.parent is None


async def test_reads_are_counted_by_what_they_find(application: Application, cache: Client) -> None:
    await cache.set("a", b"")
    assert await cache.get("a", b"") == b""
    assert await cache.get("b", default=b"") == b""
    assert await cache.get_many(["a", "a", "b", "c"]) == {"a": b""}
    await cache.lookup("a")
    assert [attributes(span).get("cacheservice.outcome") for span in application.spans()] == [
        *(None, "hit", "miss", None, "hit")
    ]
    assert attributes(application.spans()[3])["cacheservice.hits"] == 1
    assert application.reads() == {"hit": 3, "miss": 3}
    await cache.set("a", b"old", ttl=0.001, stale=60)
    while not (await cache.lookup("a")).stale:
        """Not expired yet."""
    assert attributes(application.spans()[-1])["cacheservice.outcome"] == "stale"
    assert application.reads()["stale"] == 1


async def test_a_stored_none_is_a_hit(application: Application, address: str, stack: AsyncExitStack) -> None:
    application.set_up()
    cache = await stack.enter_async_context(Client(address, timeout=20, codec=JsonCodec()))
    await cache.set("a", None)
    assert await cache.get("a") is None
    assert application.reads() == {"hit": 1}


async def test_an_error_is_named_and_its_message_kept_out(application: Application, cache: Client) -> None:
    await cache.set("secret", b"no number")
    with pytest.raises(NotACounter):
        await cache.incr("secret")
    with pytest.raises(TypeError):
        await cache.set_many({"secret": 1})  # type: ignore[dict-item]
    with pytest.raises(InvalidArgument):
        await cache.get_many(["secret", ""])
    failed = application.spans()[1:]
    assert [attributes(span)["error.type"] for span in failed] == [
        *("NOT_A_COUNTER", "TypeError", "INVALID_ARGUMENT")
    ]
    for span in failed:
        assert (span.status.status_code, span.status.description, span.events) == (StatusCode.ERROR, None, ())
    durations = application.counts("db.client.operation.duration", "db.operation.name", "error.type")
    assert durations == {
        ("set", None): 1,
        ("incr", "NOT_A_COUNTER"): 1,
        ("set_many", "TypeError"): 1,
        ("get_many", "INVALID_ARGUMENT"): 1,
    }


async def test_a_call_that_is_cancelled_ends_its_span(application: Application, cache: Client) -> None:
    is_loading = asyncio.Event()
    never: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()

    async def load(_: str) -> bytes:
        is_loading.set()
        return await never

    call = asyncio.create_task(cache.get_or_load("a", load))
    await is_loading.wait()
    assert application.counts("cacheservice.client.operations.active") == {(): 1}
    call.cancel()
    await asyncio.wait((call,))
    [span] = application.spans()
    assert attributes(span)["error.type"] == "asyncio.exceptions.CancelledError"
    assert application.counts("cacheservice.client.operations.active") == {}
    await cache.close()
    assert application.loads() == {"cancelled": 1}


async def test_the_work_of_a_loader_is_traced_as_part_of_the_call(
    application: Application, cache: Client
) -> None:
    async def load(key: str) -> bytes | None:
        with trace.get_tracer("application").start_as_current_span(f"load {key}"):
            return b"v" if key == "a" else None

    async def fail(_: str) -> bytes:
        raise ZeroDivisionError

    assert await cache.get_or_load("a", load) == b"v"
    assert await cache.get_or_load("a", load) == b"v"
    assert await cache.get_or_load("b", load, absent_ttl=60) is None
    assert await cache.get_or_load("b", load) is None
    with pytest.raises(ZeroDivisionError):
        await cache.get_or_load("c", fail)
    spans = application.spans()
    outcomes = [attributes(span)["cacheservice.outcome"] for span in spans]
    assert outcomes == ["load", "hit", "load", "absent", "load"]
    assert parent(application.all_spans()["load a"]) == identity(spans[0])
    assert parent(application.all_spans()["load b"]) == identity(spans[2])
    assert attributes(spans[4])["error.type"] == "ZeroDivisionError"
    assert application.reads() == {"hit": 1, "miss": 3, "absent": 1}
    assert application.loads() == {"loaded": 1, "absent": 1, "failed": 1}


async def test_spans_tell_waiting_from_refreshing(application: Application, cache: Client) -> None:
    may_load = asyncio.Event()

    async def load(_: str) -> bytes:
        await may_load.wait()
        return b"v"

    first = asyncio.create_task(cache.get_or_load("a", load, ttl=0.001, stale=60))
    await until(lambda: application.reads().get("miss") == 1)
    second = asyncio.create_task(cache.get_or_load("a", load))
    await until(lambda: application.reads().get("miss") == 2)
    may_load.set()
    assert [await first, await second] == [b"v", b"v"]
    await until(lambda: len(application.spans()) == 2)
    assert {attributes(span)["cacheservice.outcome"] for span in application.spans()} == {"load", "wait"}
    while not (await cache.lookup("a")).stale:
        """Not expired yet."""
    assert await cache.get_or_load("a", load) == b"v"
    assert attributes(application.spans()[-1])["cacheservice.outcome"] == "refresh"
    await until(lambda: application.loads() == {"loaded": 2})


async def test_many_loads_are_counted(application: Application, cache: Client) -> None:
    async def load(keys: list[str]) -> dict[str, bytes]:
        return dict.fromkeys(keys, b"v")

    await cache.set("a", b"v")
    await cache.get_or_load_many(["a", "b", "c"], load)
    counts = attributes(application.spans()[-1])
    assert (counts["cacheservice.hits"], counts["cacheservice.loads"]) == (1, 2)
    assert (counts["cacheservice.keys"], counts["cacheservice.waits"]) == (3, 0)
    assert application.reads() == {"hit": 1, "miss": 2}
    assert application.loads() == {"loaded": 1}


async def test_calls_of_cached_functions_are_observed(application: Application, cache: Client) -> None:
    @cache.cached("user:{user_id}")
    async def user(user_id: int) -> bytes:
        return f"Ada {user_id}".encode()

    await user(1)
    await user(1)
    await user.invalidate(1)
    assert application.names() == ["get_or_load", "get_or_load", "delete"]
    assert application.reads() == {"hit": 1, "miss": 1}


async def test_a_write_through_is_no_read(application: Application, cache: Client) -> None:
    async def write(_key: str, _value: bytes) -> None:
        with trace.get_tracer("application").start_as_current_span("insert"):
            """The origin's own."""

    await cache.write_through("a", b"v", write)
    spans = application.all_spans()
    assert parent(spans["insert"]) == parent(spans["delete"]) == identity(spans["write_through"])
    assert (application.reads(), application.loads()) == ({}, {})


async def test_the_near_cache_is_counted_without_spans(
    application: Application, address: str, stack: AsyncExitStack
) -> None:
    application.set_up()
    cache = await stack.enter_async_context(Client(address, timeout=20, near_cache=NearCache()))
    await cache.set("a", b"v")
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not application.counts("cacheservice.client.near_cache.hits"):
            assert await cache.get("a") == b"v"
    before = application.names()
    hits = application.reads()["hit"]
    assert await cache.get("a") == b"v"
    assert application.names() == before
    assert application.reads()["hit"] == hits + 1
    assert application.counts("cacheservice.client.near_cache.hits") == {(): 2}
    assert await cache.get_many(["a"]) == {"a": b"v"}
    assert application.counts("cacheservice.client.near_cache.hits") == {(): 3}


async def test_hits_in_the_calling_thread_are_counted_once(application: Application, address: str) -> None:
    application.set_up()

    def counts() -> tuple[float, float]:
        return application.reads()["hit"], application.counts("cacheservice.client.near_cache.hits")[()]

    def read() -> None:
        with SyncClient(address, timeout=20, near_cache=NearCache()) as cache:
            cache.set_many({"a": b"v", "b": b"v"})
            wait_until(
                lambda: cache.get_many(["a", "b"]) and all(peek_copy(cache, key) for key in "ab"),
                "both are kept",
            )
            (hits, near_hits), spans = counts(), application.names()
            cache.get("a")
            cache.get_or_load("a", str.encode)
            cache.get_many(["a", "b"])
            cache.get_many(["a", "missing"])
            assert counts() == (hits + 5, near_hits + 5)
            assert application.names() == [*spans, "get_or_load", "get_many", "get_many"]

    await asyncio.to_thread(read)


async def test_nodes_that_give_no_response_are_counted(
    application: Application, address: str, stack: AsyncExitStack
) -> None:
    application.set_up()
    cache = await stack.enter_async_context(Client(["127.0.0.1:1", address], timeout=20, routing="proxy"))
    for number in range(4):
        await cache.touch(f"k{number}", 60)
        await cache.set(f"k{number}", b"v")
    counts = application.counts("cacheservice.client.unanswered", "server.port", "error.type")
    assert {port for port, _ in counts} == {1}
    alone = await stack.enter_async_context(Client("127.0.0.1:1", timeout=0.2))
    with pytest.raises(Unavailable):
        await alone.touch("a", 60)
    assert attributes(application.spans()[-1])["server.port"] == 1


def test_the_names_of_servers_and_errors() -> None:
    assert dict(server("[::1]:7700")) == {"server.address": "::1", "server.port": 7700}
    assert dict(server("dns:///cache:7700")) == {"server.address": "dns:///cache:7700"}
    assert error_type(Unavailable("x")) == "UNAVAILABLE"
    assert error_type(KeyError()) == "KeyError"
    assert error_type(asyncio.CancelledError()) == "asyncio.exceptions.CancelledError"


def test_a_tally_counts_by_labels() -> None:
    tally = Tally()
    tally.of((("a", 1),)).add(1)
    tally.of((("a", 1),)).add(2)
    tally.of((("a", 2),)).add(1)
    observed = tally.observe(metrics.CallbackOptions())
    assert [(point.value, point.attributes) for point in observed] == [(3, {"a": 1}), (1, {"a": 2})]


async def test_repeats_of_invalidations_are_counted(application: Application, tmp_path: Path) -> None:
    application.set_up()
    name = "cacheservice.client.invalidation.repeats"
    async with (
        LocalCluster(namespaces=NAMESPACES, data_dir=tmp_path) as cluster,
        Client(cluster.addresses, timeout=30) as cache,
    ):
        node = Coordinator(cluster)
        with pytest.raises(Unavailable) as raised:
            await cache.invalidate_tag("t")
        await until(lambda: bool(application.points(name)))
        node.error = None
        await cache.set("later", b"v")
    assert application.counts(name, "error.type").keys() == {(error_type(raised.value),), (None,)}
