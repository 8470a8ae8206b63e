"""What the conformance suite in clients/conformance/responses cannot see of the gRPC interceptors."""

import asyncio
import json
import logging
import secrets
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice import Client, SyncClient
from cacheservice.contrib.grpc import (
    AsyncCacheInterceptor,
    CacheInterceptor,
    InvalidationPolicy,
    metrics,
    responses,
)
from cacheservice.contrib.grpc.shapes import mark_of
from cacheservice.contrib.shared import failed_writes
from cacheservice.errors import OriginBusy
from cacheservice.testing import wait_until
from cacheservice.v1 import cache_pb2_grpc
from clients.conformance.adapter import polling
from clients.conformance.responses import catalog_pb2 as pb
from clients.conformance.responses import keys_pb2
from clients.conformance.responses.python_server import Authentication, catalog
from clients.conformance.responses.shapes import CHANGES, NO_CHANGES, shape_vectors
from clients.conformance.responses.vectors import methods, public, refusals
from tests.unit.contrib.conftest import NOBODY

Serve = Callable[..., Callable[..., Any]]


@pytest.fixture
def item() -> str:
    return secrets.token_hex(8)


@pytest.fixture
def serve(node: str) -> Iterator[Serve]:
    """Starts a threaded server with one handler for all methods, and returns a function that calls it."""

    def start(handler: Any, *earlier: Any, cache: str = node, **options: Any) -> Callable[..., Any]:
        interceptor = CacheInterceptor(stack.enter_context(SyncClient(cache, **options)), pb)
        stack.callback(interceptor.close)
        pool = stack.enter_context(ThreadPoolExecutor(4))
        server = grpc.server(pool, catalog(handler), [*earlier, interceptor])
        channel = stack.enter_context(
            grpc.insecure_channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
        )
        server.start()
        stack.callback(lambda: server.stop(0).wait())

        def call(method: str, *headers: tuple[str, str], **fields: Any) -> Any:
            rpc: Any = channel.unary_unary(f"/conformance.Catalog/{method}", None, pb.Answer.FromString)
            (future := rpc.future(pb.Ask(**fields).SerializeToString(), metadata=headers)).exception()
            return future

        return call

    with ExitStack() as stack:
        yield start


def wrapping(wrapper: Callable[..., Any]) -> Any:
    """Returns an interceptor that calls `wrapper(handler, request, context)`."""

    class Wrapping(grpc.ServerInterceptor):
        def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
            inner = continuation(handler_call_details)
            return inner._replace(unary_unary=lambda *call: wrapper(inner.unary_unary, *call))

    return Wrapping()


@pytest.mark.parametrize(("policies", "mentions"), refusals())
def test_an_unsafe_policy_stops_the_start(policies: Any, mentions: list[str]) -> None:
    with pytest.raises(ValueError, match=mentions[0]) as error:
        methods(policies)
    assert mentions[1] in str(error.value)


def test_mistaken_arguments_say_what_to_pass() -> None:
    with pytest.raises(TypeError, match="NAME_pb2"):
        CacheInterceptor(SyncClient(NOBODY), cache_pb2_grpc)
    with pytest.raises(ValueError, match="no method has a policy"):
        CacheInterceptor(SyncClient(NOBODY), keys_pb2)
    with pytest.raises(TypeError, match="AsyncCacheInterceptor"):
        CacheInterceptor(Client(NOBODY), pb)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="needs a Client"):
        AsyncCacheInterceptor(SyncClient(NOBODY), pb)  # type: ignore[arg-type]


def test_cached_refuses_a_handler(serve: Serve) -> None:
    def annotated(request: pb.Ask, ctx: grpc.ServicerContext) -> None: ...
    def method(self: object, request, context) -> None: ...  # type: ignore[no-untyped-def]
    def unusual(ctx: object, request: pb.Ask) -> None: ...

    cached = SyncClient(NOBODY).cached
    for function in annotated, method:
        with pytest.raises(TypeError, match=r"`context` would be lost.*CacheInterceptor"):
            cached(lambda *_: "a:1")(function)
    helper = cached(lambda *_: "a:1")(unusual)
    assert "would be lost" in serve(lambda request, ctx: helper(ctx, request))("Plain").details()
    cached("page:{request.path}:{context}", ignore=["self"])(method)  # That of a template.


texts = st.text(":%/'N()one", max_size=5) | st.sampled_from(["None", "None(product)", "''"])
named = st.builds(keys_pb2.Named, id=texts, locale=texts)
mixed = st.builds(
    keys_pb2.Mixed,
    word=st.none() | texts,
    text=texts,
    names=st.dictionaries(texts, texts, max_size=3),
    signed=st.dictionaries(st.integers(-2, 200), named, max_size=3),
    items=st.lists(named, max_size=2),
    numbers=st.lists(st.integers(-1, 1), max_size=2),
)
headers = st.builds(keys_pb2.Nested.Header, tenant=st.none() | texts)
nested = st.builds(keys_pb2.Nested, header=st.none() | headers, product=st.none() | named)


@given(st.lists(mixed, max_size=8), st.lists(nested, max_size=8), st.randoms())
def test_requests_share_a_key_exactly_if_they_are_equal(ones: Any, others: Any, random: Any) -> None:
    template = public("b:{header.tenant}/{product.id}:{product.locale}", "header.trace_id")
    by_fields, by_digest = methods({"Nest": template, "Mix": public("a:{*}")}).values()
    for request in list(ones):
        (shuffled := keys_pb2.Mixed()).CopyFrom(request)
        shuffled.names.clear()
        shuffled.names.update(dict(random.sample(sorted(request.names.items()), len(request.names))))
        ones.append(shuffled)
    for method, requests in (by_digest, ones), (by_fields, others):
        keys = [method.key(each, (), None) for each in requests]
        assert [[a == b for b in keys] for a in keys] == [[a == b for b in requests] for a in requests]


@given(st.lists(st.tuples(*[st.text("b:", max_size=3)] * 2), max_size=20))
def test_no_two_methods_share_a_key(values: list[tuple[str, str]]) -> None:
    templates = ["a:{id}", "a:b", "a:{id}:b", "a:b:{id}", "a:{id}:{locale}", "a:{id}b"]
    for position, one in enumerate(templates):
        for other in templates[position + 1 :]:
            both = methods({"Name": public(one, "id", "locale"), "OtherName": public(other, "id", "locale")})
            requests = [keys_pb2.Named(id=a, locale=b) for a, b in values]
            first, second = ({method.key(each, (), None) for each in requests} for method in both.values())
            assert not any(isinstance(key, str) for key in first & second)


def test_an_earlier_interceptor_sees_messages_and_keeps_its_metadata(serve: Serve, item: str) -> None:
    def redact(handler: Any, request: pb.Ask, context: Any) -> pb.Answer:
        context.send_initial_metadata([("early", "1")])
        context.set_trailing_metadata([("late", "2")])
        response: pb.Answer = handler(request, context)
        response.text += "!"
        return response

    call = serve(lambda *_: pb.Answer(text="Teapot"), wrapping(redact))
    for source in "fwd=miss", "hit":
        done = call("Get", id=item)
        assert (done.result().text, dict(done.initial_metadata())["early"]) == ("Teapot!", "1")
        assert dict(done.trailing_metadata()) == {"late": "2", "cache-status": f"cacheservice; {source}"}


class Rewritten:
    """A context whose `authorization` is the header `x-wrapped`, if the call has that."""

    def __init__(self, context: Any) -> None:
        self._context = context

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    def invocation_metadata(self) -> Any:
        if (user := dict(sent := self._context.invocation_metadata()).get("x-wrapped")) is None:
            return sent
        return [("Authorization", user)] if user else []


@pytest.mark.parametrize("header", ["x-wrapped", "x-verified"])
def test_vary_follows_the_details_and_a_wrapped_context(serve: Serve, item: str, header: str) -> None:
    wrapper = wrapping(lambda handler, request, context: handler(request, Rewritten(context)))
    call = serve(lambda *_: pb.Answer(text=secrets.token_hex()), Authentication(), wrapper)

    def text(verified: str, *claimed: str) -> Any:
        headers = [(header, verified), *(("authorization", each) for each in claimed)]
        return call("Search", *headers, id=item).result().text

    assert text("ann") == text("ann") != text("bob")
    assert text("bob", "bob") == text("bob", "bob") != text("ann", "bob")
    assert text("", "bob") != text("", "bob"), "a call whose header was removed bypasses the cache"


def test_a_header_that_is_masked_in_the_details_still_keeps_callers_apart(serve: Serve, item: str) -> None:
    def handler(_: pb.Ask, context: Any) -> pb.Answer:
        return pb.Answer(text=dict(context.invocation_metadata())["authorization"])

    call = serve(handler, Authentication())
    for user in "ann", "bob":
        assert call("Search", ("authorization", user), ("x-verified", "***"), id=item).result().text == user


def test_each_change_of_a_message_gives_another_mark_and_nothing_else_does() -> None:
    marks = {each["change"]: each["mark"] for each in shape_vectors()}
    assert len({marks[change] for change in ("none", *CHANGES)}) == 1 + len(CHANGES)
    assert {marks[change] for change in NO_CHANGES} == {marks["none"]}


def swallows_its_abort(_: pb.Ask, context: Any) -> pb.Answer:
    try:
        context.abort(grpc.StatusCode.ABORTED, "no")
    except Exception:
        return pb.Answer(text="wrong")
    raise AssertionError


def sets_a_code_and_raises(_: pb.Ask, context: Any) -> pb.Answer:
    context.set_code(grpc.StatusCode.OUT_OF_RANGE)
    raise KeyError("k")


@pytest.mark.parametrize("handler", [lambda *_: None, swallows_its_abort, sets_a_code_and_raises])
def test_an_unusual_failure_ends_as_without_the_cache(serve: Serve, item: str, handler: Any) -> None:
    call = serve(handler)
    plain = call("Plain", id=item)
    for method in "Get", "Get", "Update":
        done = call(method, id=item)
        assert (done.code(), done.details()) == (plain.code(), plain.details())
        assert not dict(done.trailing_metadata()).get("cache-status", "").endswith("hit")


def test_a_status_is_seen_also_if_it_does_not_pass_the_handlers_context(serve: Serve, item: str) -> None:
    def keep(handler: Any, request: pb.Ask, context: Any) -> Any:
        contexts.append(context)
        return handler(request, context)

    def handler(request: pb.Ask, context: Any) -> pb.Answer:
        context.cancel() if request.locale else contexts[-1].set_code(grpc.StatusCode.ABORTED)
        return pb.Answer()

    contexts: list[Any] = []
    call = serve(handler, wrapping(keep))
    for locale, code in [("", grpc.StatusCode.ABORTED), ("en", grpc.StatusCode.CANCELLED)] * 2:
        assert call("Get", id=item, locale=locale).code() is code


def test_an_exception_that_names_its_status_counts_as_that(serve: Serve, node: str, item: str) -> None:
    class Denied(Exception):
        status_code = grpc.StatusCode.PERMISSION_DENIED

    def handler(request: pb.Ask, _: object) -> pb.Answer:
        if request.heeds:
            raise Denied
        return pb.Answer(text="secret")

    call = serve(handler)
    with SyncClient(node) as cache:
        call("Get", id=item, locale="en")
        call("Price", id=item)
        wait_until(lambda: cache.get(f"price:{item}") is None, "the expiry")
        for method in "Price", "Update":
            assert call(method, id=item, locale="en", heeds=True).code() is grpc.StatusCode.UNKNOWN
        assert cache.get(f"product:{item}:en")


def test_a_refusal_within_the_handler_is_a_refusal(serve: Serve, item: str) -> None:
    def handler(*_: object) -> None:
        raise OriginBusy("a secret key", retry_after_ms="2500")

    done = serve(handler)("Get", id=item)
    assert (done.code(), done.details()[-3:]) == (grpc.StatusCode.UNAVAILABLE, "3 s")
    assert "secret" not in done.details()


def test_a_handler_that_changes_its_request_changes_no_key(serve: Serve, node: str, item: str) -> None:
    def handler(request: pb.Ask, _: object) -> pb.Answer:
        request.id = "other"
        return pb.Answer()

    call = serve(handler)
    with SyncClient(node) as cache:
        for method, value in ("Get", mark_of(pb.Answer.DESCRIPTOR)), ("Update", None):
            call(method, id=item, locale="en")
            assert cache.get(f"product:{item}:en") == value


def test_the_queue_of_invalidations_is_bounded_and_counted(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def figures() -> tuple[float, float]:
        return metrics._pending(None)[0].value, metrics._dropped(None)[0].value  # type: ignore[arg-type]

    monkeypatch.setattr(failed_writes, "MAX_BYTES", 1_000)
    call, before = serve(lambda *_: pb.Answer(text="done"), cache=NOBODY, timeout=0.01), figures()
    codes = [call("Update", id=str(number)).code() for number in range(10)]
    assert codes == [grpc.StatusCode.OK] * 2 + [grpc.StatusCode.INTERNAL] * 8
    pending, dropped = (now - then for now, then in zip(figures(), before, strict=True))
    assert (pending, dropped) == (5, 15)
    assert any(record.levelno == logging.ERROR and "too many" in record.message for record in caplog.records)


@pytest.mark.slow
def test_calls_are_counted_by_method_also_if_the_sdk_comes_late(node: str, item: str) -> None:
    program = f"""
from concurrent.futures import ThreadPoolExecutor
import grpc, json
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider, export
from cacheservice import SyncClient
from cacheservice.contrib.grpc import CacheInterceptor
from clients.conformance.responses.python_server import catalog, pb
caching = CacheInterceptor(SyncClient({node!r}, timeout=60), pb)
server = grpc.server(ThreadPoolExecutor(1), catalog(lambda *_: pb.Answer()), [caching])
channel = grpc.insecure_channel("127.0.0.1:%d" % server.add_insecure_port("127.0.0.1:0"))
server.start()
metrics.set_meter_provider(MeterProvider([reader := export.InMemoryMetricReader()]))
for method in "Get", "Get", "Get", "Search", "Update":
    channel.unary_unary("/conformance.Catalog/" + method)(pb.Ask(id={item!r}).SerializeToString())
[scope] = reader.get_metrics_data().resource_metrics[0].scope_metrics
points = [(m.name, p) for m in scope.metrics if ".grpc." in m.name for p in m.data.data_points if p.value]
print(json.dumps({{" ".join([name, *point.attributes.values()]): point.value for name, point in points}}))
server.stop(0).wait()
"""
    assert json.loads(
        subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parents[4])
    ) == {
        "cacheservice.grpc.calls conformance.Catalog/Get hit": 2,
        "cacheservice.grpc.calls conformance.Catalog/Get miss": 1,
        "cacheservice.grpc.calls conformance.Catalog/Search bypass": 1,
        "cacheservice.grpc.invalidations conformance.Catalog/Update done": 1,
    }


@pytest.fixture
async def cache(node: str) -> AsyncIterator[Client]:
    async with Client(node, timeout=60) as client:
        yield client


@pytest.mark.slow
async def test_a_commit_in_a_thread_after_a_cancellation_is_invalidated(cache: Client, item: str) -> None:
    async def handler(*_: object) -> None:
        began.set()
        await asyncio.to_thread(commit.wait)

    async def until_removed() -> None:
        async for _ in polling(0.002):
            if await cache.get(key) is None:
                break

    began, commit, key = asyncio.Event(), threading.Event(), f"product:{item}"
    policies = {"conformance.Catalog.Update": InvalidationPolicy(keys=["product:{id}"])}
    interceptor = AsyncCacheInterceptor(cache, pb, policies=policies)
    server = grpc.aio.server(handlers=catalog(handler), interceptors=[interceptor])
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}") as channel:
        await server.start()
        try:
            await cache.set(key, b"old")
            update: Any = channel.unary_unary("/conformance.Catalog/Update")
            call = update(pb.Ask(id=item).SerializeToString())
            await began.wait()
            call.cancel()
            await until_removed()
            await cache.set(key, b"loaded before the commit")
            commit.set()
            await until_removed()
        finally:
            commit.set()
            await server.stop(0)
            await interceptor.close()


@pytest.mark.parametrize("is_due", [True, False])
async def test_the_repetition_for_an_abandoned_call_is_neither_queued_nor_lost_at_the_close(
    cache: Client, item: str, is_due: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The callers of a key that is queued share no load."""

    async def handler(*_: object) -> None:
        began.set()
        await asyncio.Event().wait()

    async def until_removed() -> None:
        async for _ in polling(0.002):
            if await cache.get(key) is None:
                break

    monkeypatch.setattr(failed_writes, "RETRY_SECONDS", 3_600)
    monkeypatch.setattr(responses, "LATE_COMMIT_SECONDS", 3_600)
    began, key = asyncio.Event(), f"product:{item}"
    policies = {"conformance.Catalog.Update": InvalidationPolicy(keys=["product:{id}"])}
    interceptor = AsyncCacheInterceptor(cache, pb, policies=policies)
    server = grpc.aio.server(handlers=catalog(handler), interceptors=[interceptor])
    async with grpc.aio.insecure_channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}") as channel:
        await server.start()
        try:
            await cache.set(key, b"old")
            update: Any = channel.unary_unary("/conformance.Catalog/Update")
            call = update(pb.Ask(id=item).SerializeToString())
            await began.wait()
            call.cancel()
            await until_removed()
            await cache.set(key, b"loaded before the commit")
            if is_due:
                host = interceptor._threads._host
                [(name, (_, job))] = host.upkeep.jobs.items()
                host.schedule(name, 0, job)
                await until_removed()
        finally:
            await server.stop(0)
            await interceptor.close()
    assert await cache.get(key) is None
