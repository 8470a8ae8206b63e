"""A collector gets one trace for a call, whichever nodes take part."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import chain
from typing import Any

import grpc
import pytest
from opentelemetry import propagate
from opentelemetry.proto.trace.v1.trace_pb2 import Span
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import get_tracer

from cacheservice.cli.nodes.log import TextFormatter
from cacheservice.client import Client, SyncClient
from cacheservice.driver.v1.driver_pb2 import ExchangeRequest, GetColumns, GetRequest, SetRequest
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.limits import MAX_TRACES
from cacheservice.server.telemetry import tracing
from cacheservice.telemetry.otel import Trace, trace_of_call, untraced_context
from tests.stubs import cache_stub
from tests.unit.client.application import Application, application_fixture, identity  # noqa: F401
from tests.unit.server.serving import address_of, settled, started
from tests.unit.server.telemetry.collector import Collector, collector_fixture  # noqa: F401

pytestmark = pytest.mark.usefixtures("transport")

CALLER = "00f067aa0ba902b7"
"""The span in which the application calls."""


def traceparent(trace: int, *, is_sampled: bool = True) -> tuple[tuple[str, str]]:
    return (("traceparent", f"00-{trace:032x}-{CALLER}-0{int(is_sampled)}"),)


async def three_nodes(stack: AsyncExitStack) -> list[str]:
    first = await started(stack, node_id="n1")
    others = [await started(stack, node_id=name, seeds=(address_of(first),)) for name in ("n2", "n3")]
    await settled(first, *others)
    return [address_of(server) for server in (first, *others)]


@asynccontextmanager
async def one_node() -> AsyncIterator[Any]:
    """The stub of a node, which has pushed its spans once it has stopped."""
    async with AsyncExitStack() as stack:
        server = await started(stack)
        yield cache_stub(await stack.enter_async_context(grpc.aio.insecure_channel(address_of(server))))


def named(spans: list[Span], name: str, trace: int) -> list[Span]:
    return [span for span in spans if span.name.endswith(name) and span.trace_id == trace.to_bytes(16)]


def only(spans: list[Span], name: str, trace: int) -> Span:
    [span] = named(spans, name, trace)
    return span


@pytest.mark.slow
async def test_a_forwarded_write_is_one_trace_from_the_caller_to_the_replica(collector: Collector) -> None:
    async with AsyncExitStack() as stack:
        addresses = await three_nodes(stack)
        async with grpc.aio.insecure_channel(addresses[0]) as channel:
            stub = cache_stub(channel)
            for number in range(1, 30):
                await stub.Set(SetRequest(key=f"k{number}", value=b"v"), metadata=traceparent(number))
    spans = collector.spans()
    # Each write has two spans of its own where n1 is one of the two owners, and three where it is neither.
    forwarded = {span.trace_id for span in spans["n2"]} & {span.trace_id for span in spans["n3"]}
    assert forwarded
    for trace_id in forwarded:
        trace = int.from_bytes(trace_id)
        served = only(spans["n1"], "DriverService/Set", trace)
        assert served.parent_span_id == bytes.fromhex(CALLER)
        owner, replica = ("n2", "n3") if not named(spans["n2"], "replicate", trace) else ("n3", "n2")
        forward = only(spans[owner], "", trace)
        assert forward.parent_span_id == served.span_id
        copy = only(spans[replica], "PeerService/Exchange replicate", trace)
        assert copy.parent_span_id == forward.span_id


@pytest.mark.slow
async def test_a_forwarded_write_of_the_python_client_is_one_trace_too(
    collector: Collector, application: Application
) -> None:
    application.set_up_traces()
    async with AsyncExitStack() as stack:
        addresses = await three_nodes(stack)
        async with Client(addresses[0], timeout=20, routing="proxy") as cache:
            for number in range(30):
                await cache.set(f"k{number}", b"v")
    children = {
        span.parent_span_id: (node, span) for node, spans in collector.spans().items() for span in spans
    }
    chains = set()
    for call in application.spans():
        nodes, names, parent = set(), [], identity(call).to_bytes(8)
        while parent in children:
            node, span = children[parent]
            assert span.trace_id.hex() in traceparent_of(call)
            nodes.add(node)
            names.append(span.name.rpartition(".v1.")[2])
            parent = span.span_id
        if len(nodes) == 3:
            chains.add(tuple(names))
    assert chains == {
        ("DriverService/Exchange set", "PeerService/Exchange forward", "PeerService/Exchange replicate")
    }


FULL_STATE = f"a={'x' * 254},b={'y' * 253}"
"""A tracestate of 512 bytes."""


@pytest.mark.slow
async def test_the_spans_of_all_nodes_have_the_callers_state(
    collector: Collector, application: Application
) -> None:
    application.set_up_traces()
    state = ("tracestate", f"{FULL_STATE},dropped=1")

    def write(address: str) -> None:
        with SyncClient(address, timeout=20) as cache:
            cache.set("k", b"v")
            cache.invalidate_tag("t")

    async with AsyncExitStack() as stack:
        address, *_ = await three_nodes(stack)
        async with grpc.aio.insecure_channel(address) as channel:
            await cache_stub(channel).Set(SetRequest(key="k"), metadata=(*traceparent(1), state))
        with get_tracer("shop").start_as_current_span("a", propagate.extract(dict([*traceparent(2), state]))):
            async with Client(address, timeout=20) as cache:
                await cache.set("k", b"v")
                await cache.invalidate_tag("t")
        with get_tracer("shop").start_as_current_span("b", propagate.extract(dict([*traceparent(3), state]))):
            await asyncio.to_thread(write, address)
    spans = list(chain(*collector.spans().values()))
    assert all(named(spans, "replicate", trace) for trace in (1, 2, 3))
    assert all(named(spans, "Service/InvalidateTag", trace) for trace in (2, 3))
    assert {span.trace_state for span in spans} == {FULL_STATE}


@pytest.mark.slow
async def test_a_state_is_joined_and_shortened_and_an_invalid_one_is_ignored(
    collector: Collector, caplog: pytest.LogCaptureFixture
) -> None:
    recorded = {
        ("a=1 , ,t@v= 2", "c=3"): "a=1,t@v= 2,c=3",
        (FULL_STATE,): FULL_STATE,
        (f"{FULL_STATE}y",): FULL_STATE.partition(",")[0],
        ("a=1,nonsense",): "",
        ("A=1",): "",
        ("a=1=2",): "",
        ("a=1,a=2",): "",
        ("a=" + "x" * 257,): "",
        (",".join(f"k{number}=1" for number in range(33)),): "",
    }
    async with one_node() as stub:
        for number, states in enumerate(recorded, 1):
            headers = (*traceparent(number), *(("tracestate", state) for state in states))
            await stub.Get(GetRequest(key="k"), metadata=headers)
    assert [span.trace_state for span in collector.spans()["n1"]] == list(recorded.values())
    assert not [record for record in caplog.records if record.name.startswith("opentelemetry")]


async def test_the_log_records_of_a_batch_have_its_first_trace(caplog: pytest.LogCaptureFixture) -> None:
    """And what the next one logs has none."""

    def begin(_: ExchangeRequest) -> bytes:
        logging.getLogger(__name__).warning("at work")
        return b""

    caplog.handler.setFormatter(TextFormatter("n1"))
    spans = tracing.Tracing(InMemorySpanExporter(), Resource.get_empty())
    traced = spans.batches("Exchange", "batch", begin)
    traced(ExchangeRequest(traceparents=[value for number in (7, 8) for _, value in traceparent(number)]))
    traced(ExchangeRequest())
    await spans.close()
    first, second = caplog.text.splitlines()
    assert first.endswith(f"at work trace_id={7:032x}")
    assert second.endswith("at work")


@pytest.mark.slow
async def test_batches_belong_to_the_calls_in_them(
    collector: Collector,
    application: Application,
) -> None:
    application.set_up_traces()
    async with AsyncExitStack() as stack:
        addresses = await three_nodes(stack)
        async with Client(addresses, timeout=20) as cache:
            await asyncio.gather(cache.set("k1", b"v"), cache.set("k2", b"v"))
            await cache.get("k1")
            await cache.get_many(["k1", "k2"])
            await cache.get_or_load("k1", load)
            await cache.touch("k1", ttl=60)
            await cache.get_or_load_many(["k1", "k2"], load_many)
    calls = {identity(span).to_bytes(8): span.name for span in application.spans()}
    served = defaultdict(set)
    for span in chain.from_iterable(collector.spans().values()):
        if span.parent_span_id in calls:
            served[calls[span.parent_span_id]].add(span.name.rpartition("/")[2])
    assert served == {
        "set": {"Exchange set"},
        "get": {"Exchange get"},
        "get_many": {"Exchange get"},
        "get_or_load": {"Exchange get"},
        "get_or_load_many": {"Exchange get"},
        "touch": {"Exchange operations"},
    }


@pytest.mark.slow
async def test_calls_are_traced_once_there_is_an_sdk(
    collector: Collector, application: Application, stack: AsyncExitStack
) -> None:
    async with AsyncExitStack() as nodes:
        server = await started(nodes)
        cache = await stack.enter_async_context(Client(address_of(server), timeout=20))
        await cache.set("k", b"v")
        application.set_up_traces()
        while not application.names():
            await cache.get("k")
    [span] = collector.spans()["n1"]
    assert span.parent_span_id == identity(application.spans()[0]).to_bytes(8)


@pytest.mark.slow
async def test_a_trace_contains_only_the_work_of_its_own_call(
    collector: Collector, application: Application
) -> None:
    """Neither what another client does within it that is not observed, nor what goes on after it."""
    application.set_up_traces()
    async with AsyncExitStack() as stack:
        server = await started(stack)
        other = await stack.enter_async_context(Client(address_of(server), timeout=20, telemetry=False))
        cache = await stack.enter_async_context(Client(address_of(server), timeout=20))
        contexts = []

        async def load(_: str) -> bytes:
            await other.touch("k", ttl=60)
            contexts.append(untraced_context().run(trace_of_call))
            contexts.append(trace_of_call())
            return b"v"

        await cache.get_or_load("k", load)
    names = {span.name.rpartition("/")[2] for span in collector.spans()["n1"]}
    assert names == {"Exchange get", "Exchange operations"}
    [call] = application.spans()
    assert contexts == [None, Trace(traceparent_of(call))]


def traceparent_of(span: ReadableSpan) -> str:
    assert span.context is not None
    return f"00-{span.context.trace_id:032x}-{span.context.span_id:016x}-{span.context.trace_flags:02x}"


@pytest.mark.slow
async def test_a_node_records_a_bounded_number_of_spans(
    collector: Collector, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracing, "MAX_SPANS_PER_SECOND", 3)
    monkeypatch.setattr(tracing, "monotonic", lambda: 1.0)
    async with one_node() as stub:
        for number in range(1, 6):  # They take nothing from the others.
            await stub.Get(GetRequest(key="k"), metadata=traceparent(number, is_sampled=False))
        for number in range(1, 6):
            await stub.Get(GetRequest(key="k"), metadata=traceparent(number))
    assert len(collector.spans()["n1"]) == 3


async def load(_: str) -> bytes:
    raise AssertionError("it is there")


async def load_many(_: list[str]) -> dict[str, bytes]:
    raise AssertionError("they are there")


@pytest.mark.slow
async def test_calls_without_a_recorded_trace_have_no_spans(
    collector: Collector, caplog: pytest.LogCaptureFixture
) -> None:
    async with one_node() as stub:
        await stub.Get(GetRequest(key="k"))
        await stub.Get(GetRequest(key="k"), metadata=traceparent(1, is_sampled=False))
        for nonsense in ("", "nonsense", "0" * 5_000):
            await stub.Get(GetRequest(key="k"), metadata=(("traceparent", nonsense),))
        await stub.Get(GetRequest(key="k"), metadata=traceparent(2))
    [span] = collector.spans()["n1"]
    assert span.trace_id == (2).to_bytes(16)
    assert "raceparent" not in caplog.text


@pytest.mark.slow
async def test_a_batch_of_many_traced_calls_has_few_spans(
    collector: Collector,
    application: Application,
) -> None:
    application.set_up_traces()
    async with AsyncExitStack() as stack:
        server = await started(stack)
        async with Client(address_of(server), timeout=20) as cache:
            await asyncio.gather(*(cache.get(f"k{number}") for number in range(200)))
            async with grpc.aio.insecure_channel(address_of(server)) as channel:
                call = DriverServiceStub(channel).Exchange()
                traces = [value for number in range(1, 41) for _, value in traceparent(number)]
                await call.write(ExchangeRequest(batch_id=1, get=GetColumns(keys=["k"]), traceparents=traces))
                await call.read()
    spans = collector.spans()["n1"]
    by_hand = [span for span in spans if span.parent_span_id == bytes.fromhex(CALLER)]
    assert len(by_hand) == MAX_TRACES
    assert 0 < len(spans) - len(by_hand) < 200


@pytest.mark.slow
async def test_a_failed_call_tells_why(collector: Collector) -> None:
    async with one_node() as stub:
        with pytest.raises(grpc.aio.AioRpcError):
            await stub.Get(GetRequest(key=""), metadata=traceparent(1))
    [span] = collector.spans()["n1"]
    attributes = {each.key: each.value.string_value for each in span.attributes}
    assert attributes["rpc.status_code"] == "INVALID_ARGUMENT"
    assert "error.type" not in attributes  # It is the caller's error.
