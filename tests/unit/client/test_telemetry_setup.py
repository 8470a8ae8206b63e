"""When clients record telemetry: with and without an SDK, if it is set up late, and from threads."""

import asyncio
import time
from contextlib import AsyncExitStack

import pytest
from opentelemetry import trace

from cacheservice.client import Client, SyncClient
from cacheservice.telemetry.otel import sdk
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


@pytest.mark.parametrize("signal", ["traces", "metrics"])
async def test_an_sdk_that_is_set_up_late_is_noticed(
    signal: str, application: Application, address: str, stack: AsyncExitStack
) -> None:
    cache = await stack.enter_async_context(Client(address, timeout=20))
    plain = await stack.enter_async_context(Client(address, timeout=20, telemetry=False))
    unary = await stack.enter_async_context(Client(address, timeout=20))
    await cache.get("a")
    if signal == "traces":
        application.set_up_traces()
    else:
        application.set_up_metrics()
    async with asyncio.timeout(DEADLINE_SECONDS):
        while not (
            application.names() if signal == "traces" else application.counts("db.client.operation.duration")
        ):
            await cache.get("a")
    await unary.touch("a", 60)
    await unary.touch("a", 60)
    await plain.get("a")
    await cache.get("a")
    application.set_up_metrics() if signal == "traces" else application.set_up_traces()
    await cache.get("a")
    assert application.names()[-1:] == ["get"]
    assert ("get",) in application.counts("db.client.operation.duration", "db.operation.name")
    await plain.delete("a")
    assert "delete" not in application.names()
    assert type(cache) is Client


@pytest.mark.usefixtures("application")
async def test_without_an_sdk_a_client_is_as_it_was(address: str, stack: AsyncExitStack) -> None:
    cache = await stack.enter_async_context(Client(address, timeout=20))
    await cache.set("a", b"v")
    assert await cache.get("a") == b"v"
    assert sdk.telemetry is None


async def test_telemetry_can_be_turned_off(
    application: Application, address: str, stack: AsyncExitStack
) -> None:
    application.set_up()
    cache = await stack.enter_async_context(Client(address, timeout=20, telemetry=False))
    await cache.set("a", b"v")
    assert application.spans() == []
    assert application.points("db.client.operation.duration") == []


async def test_calls_of_threads_belong_to_the_threads_spans(application: Application, address: str) -> None:
    application.set_up()

    def load(key: str) -> bytes:
        with trace.get_tracer("application").start_as_current_span(f"load {key}"):
            return b"v"

    def load_many(keys: list[str]) -> dict[str, bytes]:
        with trace.get_tracer("application").start_as_current_span("load many"):
            return dict.fromkeys(keys, b"v")

    def write(_key: str, _value: bytes) -> None:
        with trace.get_tracer("application").start_as_current_span("insert"):
            """The origin's own."""

    def work() -> None:
        with (
            SyncClient(address, timeout=20) as cache,
            trace.get_tracer("application").start_as_current_span("request"),
        ):
            cache.set("a", b"v")
            cache.get("a")
            cache.get_or_load("b", load)
            cache.get_or_load("b", load)
            cache.get_or_load_many(["b", "c"], load_many)
            cache.cached("d")(lambda: b"v")()
            cache.write_through("e", b"v", write)
            list(cache.scan())

    await asyncio.to_thread(work)
    spans = application.all_spans()
    expected = ["set", "get", *["get_or_load"] * 2, "get_or_load_many", "get_or_load"]
    assert application.names() == [*expected, "delete", "write_through", "scan"]
    request = identity(spans["request"])
    assert {parent(span) for span in application.spans() if span.name != "delete"} == {request}
    assert parent(spans["delete"]) == parent(spans["insert"]) == identity(spans["write_through"])
    loads = [span for span in application.spans() if span.name == "get_or_load"]
    assert parent(spans["load b"]) == identity(loads[0])
    assert [attributes(span)["cacheservice.outcome"] for span in loads] == ["load", "hit", "load"]
    many = attributes(spans["get_or_load_many"])
    assert (many["cacheservice.hits"], many["cacheservice.loads"]) == (1, 1)
    assert parent(spans["load many"]) == identity(spans["get_or_load_many"])
    assert application.reads() == {"hit": 3, "miss": 3}
    assert application.loads() == {"loaded": 3}


async def test_an_sdk_that_is_set_up_late_is_noticed_by_threads_too(
    application: Application, address: str
) -> None:
    def load(_: str) -> bytes:
        with trace.get_tracer("application").start_as_current_span("load"):
            return b"v"

    def work() -> None:
        with SyncClient(address, timeout=20) as cache:
            cache.get("a")
            application.set_up()
            deadline = time.monotonic() + DEADLINE_SECONDS
            while not application.names() and time.monotonic() < deadline:
                cache.get("a")
            cache.get_or_load("a", load)

    await asyncio.to_thread(work)
    assert application.names()[-1] == "get_or_load"
    assert parent(application.all_spans()["load"]) == identity(application.spans()[-1])
