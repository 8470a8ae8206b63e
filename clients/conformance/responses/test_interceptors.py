"""What docs/guides/grpc-services.md promises, for the interceptor of each language."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack
from itertools import permutations
from typing import Any

import pytest
import pytest_asyncio
from google.rpc import error_details_pb2, status_pb2
from grpc import StatusCode

from cacheservice import Client
from cacheservice.contrib.grpc.shapes import mark_of
from cacheservice.testing import NodeProcess, ProcessCluster
from clients.conformance.adapter import WAIT_SECONDS, polling
from clients.conformance.responses import catalog_pb2 as pb
from clients.conformance.responses.servers import BUILDERS, COMMANDS, Origin, Result, Server, started

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

WAYS = {"return": pb.Ending.WAY_RETURN, "abort": pb.Ending.WAY_ABORT}
MARK = mark_of(pb.Answer.DESCRIPTOR)
OLD = pb.Answer(text="old").SerializeToString()
FOREIGN = {
    "damaged": MARK + b"\xff",
    "unmarked": OLD,
    "empty": b"",
    "other": mark_of(pb.Ask.DESCRIPTOR) + OLD,
}
both_ways = pytest.mark.parametrize("way", WAYS.values(), ids=list(WAYS))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """No lease expires, so a load that is not given up stalls its key until the scenario fails."""
    settings = tmp_path_factory.mktemp("responses") / "node.toml"
    settings.write_text(
        "lease_seconds = 3600\nslow_failure_seconds = 3600\n"
        '[namespaces.limited]\norigin = "reports"\nmax_concurrent_loads = 1\n'
    )
    with ProcessCluster(1, config=settings) as cluster:
        yield cluster["n1"]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def shared_origin() -> AsyncIterator[Origin]:
    async with Origin().listening() as origin:
        yield origin


@pytest.fixture
def origin(shared_origin: Origin) -> Iterator[Origin]:
    yield shared_origin
    unexpected, shared_origin.running = shared_origin.running, asyncio.Queue()
    assert unexpected.empty(), "a handler has run too often"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def servers(node: NodeProcess, shared_origin: Origin) -> AsyncIterator[list[Server]]:
    async with AsyncExitStack() as stack:
        yield [
            await stack.enter_async_context(
                started(name, command or BUILDERS[name](), node.address, shared_origin.address)
            )
            for name, command in COMMANDS.items()
        ]


@pytest.fixture(params=COMMANDS)
def server(request: pytest.FixtureRequest, servers: list[Server]) -> Server:
    return next(each for each in servers if each.name == request.param)


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def raw(node: NodeProcess) -> AsyncIterator[Client]:
    async with Client(node.address, timeout=WAIT_SECONDS) as client:
        yield client


@pytest.fixture
def item() -> str:
    return secrets.token_hex(8)


COLLAPSED = "fwd=miss; collapsed"


def seen(result: Result) -> tuple[str, str, str]:
    return result.code.name, result.text, result.source


async def expire(raw: Client, key: str) -> None:
    async for _ in polling(0.002):
        if await raw.get(key) is None:
            break


async def test_a_response_is_stored_after_its_mark_under_its_key(
    server: Server, origin: Origin, raw: Client, item: str
) -> None:
    first = await origin.play(server("Get", id=item, locale="en"), "Teapot")
    second = await server("Get", id=item, locale="en", filters={"is": "ignored"})
    assert (seen(first), seen(second)) == (("OK", "Teapot", "fwd=miss"), ("OK", "Teapot", "hit"))
    assert "cache-status" in second.headers
    stored = await raw.get(f"product:{item}:en")
    assert stored == MARK + pb.Answer(text="Teapot").SerializeToString()
    assert pb.Answer.FromString(stored).text == "Teapot"
    get: Any = server.channel.unary_unary("/conformance.Catalog/Get")
    assert await get(pb.Ask(id=item, locale="en").SerializeToString()) == stored.removeprefix(MARK)
    assert (await origin.play(server("Get", id=item, locale="de"), "Kanne")).text == "Kanne"
    await raw.invalidate_tag(f"product:{item}")
    assert (await origin.play(server("Get", id=item, locale="en"), "Kettle")).text == "Kettle"


async def test_an_empty_response_is_a_response(server: Server, origin: Origin, item: str) -> None:
    await origin.play(server("Get", id=item))
    assert seen(await server("Get", id=item)) == ("OK", "", "hit")


@pytest.mark.parametrize("entry", FOREIGN.values(), ids=list(FOREIGN))
async def test_an_entry_that_is_no_response_of_this_shape_is_replaced(
    server: Server, origin: Origin, raw: Client, item: str, entry: bytes
) -> None:
    await raw.set(f"stock:{item}", entry)
    assert seen(await origin.play(server("Stock", id=item), "3")) == ("OK", "3", "fwd=miss")
    assert seen(await server("Stock", id=item)) == ("OK", "3", "hit")


@pytest.mark.parametrize("period", ["stale", "stale_if_error"])
async def test_an_entry_of_another_shape_answers_no_outage(
    server: Server, origin: Origin, raw: Client, item: str, period: str
) -> None:
    times: dict[str, Any] = {"ttl": 0.001, period: 3_600}
    await raw.get_or_load(f"price:{item}", lambda _: asyncio.sleep(0, FOREIGN["other"]), **times)
    async for _ in polling(0.002):
        if not (await raw.lookup(f"price:{item}")).ttl:
            break
    result = await origin.play(server("Price", id=item), "down", StatusCode.UNAVAILABLE)
    assert seen(result) == ("UNAVAILABLE", "down", "fwd=miss")


async def test_a_field_cannot_spell_a_key_of_another_template_of_the_process(
    server: Server, origin: Origin, raw: Client, item: str
) -> None:
    await raw.set(f"stock:{item}:reserved", MARK + OLD)
    assert seen(await origin.play(server("Stock", id=f"{item}:reserved"), "3")) == ("OK", "3", "fwd=bypass")
    assert await raw.get(f"stock:{item}:reserved") == MARK + OLD
    assert seen(await origin.play(server("Stock", id=f"{item}:sold"), "3")) == ("OK", "3", "fwd=miss")


async def test_a_method_without_a_policy_is_left_alone(server: Server, origin: Origin, item: str) -> None:
    for text in "ab":
        assert seen(await origin.play(server("Plain", id=item), text)) == ("OK", text, "")


async def test_calls_at_all_servers_run_one_handler(servers: list[Server], origin: Origin, item: str) -> None:
    calls = [server("Get", id=item) for server in servers * 5]
    (await origin.next()).end("Teapot")
    results = await asyncio.gather(*calls)
    assert {result.text for result in results} == {"Teapot"}
    assert [each.source for each in results if each.source not in ("hit", COLLAPSED)] == ["fwd=miss"]


async def test_a_call_that_waits_for_another_is_collapsed(server: Server, origin: Origin, item: str) -> None:
    for attempt in range(100):  # Nothing tells whether the second call has arrived in time to wait.
        first = server("Get", id=f"{item}-{attempt}")
        handler, second = await origin.next(), server("Get", id=f"{item}-{attempt}")
        for _ in range(attempt + 1):
            await origin.play(server("Plain", id=item), "")
        handler.end("Teapot")
        assert (await first).source == "fwd=miss"
        if seen(await second) == ("OK", "Teapot", COLLAPSED):
            return
    pytest.fail("no call was collapsed")


async def test_a_refresh_is_forwarded_as_stale(
    server: Server, origin: Origin, raw: Client, item: str
) -> None:
    await origin.play(server("Stock", id=item), "old")
    await raw.set(key := f"stock:{item}", await raw.get(key), ttl=0.001, stale=3_600)
    async for _ in polling(0.002):
        if (await raw.lookup(key)).stale:
            break
    assert seen(await origin.play(server("Stock", id=item), "new")) == ("OK", "new", "fwd=stale")


async def test_servers_share_entries_and_invalidate_each_others(
    servers: list[Server], origin: Origin
) -> None:
    filters = {"a": "1", "ab": "2", "b": "3", "\U0001f642": "4", "\uff5e": "5"}
    for one, other in permutations(servers, 2):
        item = f"{secrets.token_hex(8)}:% é"
        for method in "Get", "Search":
            await origin.play(one(method, id=item, filters=filters, user="ann"), "old")
            call = other(method, id=item, filters=dict(reversed(filters.items())), user="ann")
            assert seen(await origin.play(call, "again")) == ("OK", "old", "hit"), (one, other, method)
        await origin.play(other("Update", id=item))
        for method in "Get", "Search":
            assert (await origin.play(one(method, id=item, filters=filters, user="ann"), "new")).text == "new"


async def test_no_user_gets_anothers_response(server: Server, origin: Origin, item: str) -> None:
    for user in "ann", "bob":
        assert (await origin.play(server("Search", id=item, user=user), user)).text == user
    assert seen(await server("Search", id=item, user="ann")) == ("OK", "ann", "hit")
    for number, nobody in enumerate([None, None, "", ""]):
        result = await origin.play(server("Search", id=item, user=nobody), str(number))
        assert seen(result) == ("OK", str(number), "fwd=bypass")


async def test_vary_sees_the_header_that_authentication_has_left(
    server: Server, origin: Origin, item: str
) -> None:
    async def search(verified: str, claimed: str | None = None) -> tuple[str, str]:
        call = server("Search", id=item, user=claimed, verified=verified)
        return seen(await origin.play(call, f"of {verified}"))[1:]

    assert await search("ann", "bob") == ("of ann", "fwd=miss")
    assert await search("bob", "bob") == ("of bob", "fwd=miss")
    assert await search("bob") == ("of bob", "hit")
    assert (await search("eve", "bob"))[0] == "of eve"
    assert await search("", "bob") == ("of ", "fwd=bypass")


async def test_a_field_that_the_server_does_not_know_is_not_ignored(
    server: Server, origin: Origin, item: str
) -> None:
    request = pb.Ask(id=item).SerializeToString()
    for method, source in ("Get", "fwd=bypass"), ("Search", "fwd=miss"):
        await origin.play(server.send(method, request, "ann"), "plain")
        result = await origin.play(server.send(method, request + b"\x78\x01", "ann"), "newer")
        assert seen(result) == ("OK", "newer", source)


async def test_a_request_that_is_too_large_to_digest_bypasses_the_cache(
    server: Server, origin: Origin, item: str
) -> None:
    fitting = "a" * (65_536 - pb.Ask(id=item).ByteSize() - 4)
    for locale, source in (fitting, "fwd=miss"), (fitting + "a", "fwd=bypass"):
        assert (await origin.play(server("Search", id=item, locale=locale, user="ann"))).source == source


async def test_a_handlers_metadata_reaches_only_its_own_caller(
    server: Server, origin: Origin, item: str
) -> None:
    own = await origin.play(server("Get", id=item), "Teapot", headers={"a": "1"}, trailers={"b": "2"})
    assert (own.headers["a"], own.headers["cache-status"], own.trailers["b"]) == (
        "1",
        "cacheservice; fwd=miss",
        "2",
    )
    other = await server("Get", id=item)
    assert not {"a", "b"} & {*other.headers, *other.trailers}


@both_ways
async def test_not_found_is_cached_only_if_asked(server: Server, origin: Origin, item: str, way: int) -> None:
    for method, then in ("Get", "hit"), ("Stock", "fwd=miss"):
        own = await origin.play(server(method, id=item), "no such product", StatusCode.NOT_FOUND, way=way)
        assert seen(own) == ("NOT_FOUND", "no such product", "fwd=miss")
        later = await origin.play(server(method, id=item), "none", StatusCode.NOT_FOUND, way=way)
        assert (later.code, later.source) == (StatusCode.NOT_FOUND, then)


@both_ways
async def test_other_statuses_reach_their_caller_and_are_not_cached(
    server: Server, origin: Origin, way: int
) -> None:
    for code in set(StatusCode) - {StatusCode.OK, StatusCode.NOT_FOUND}:
        item = secrets.token_hex(8)
        result = await origin.play(server("Get", id=item), "because", code, way=way, trailers={"b": "2"})
        assert (*seen(result), result.trailers["b"]) == (code.name, "because", "fwd=miss", "2")
        assert "cache-status" not in result.headers, "headers would stop the caller's retries"
        assert (await origin.play(server("Get", id=item), "Teapot")).text == "Teapot"


async def test_a_handlers_own_error_is_not_cached(server: Server, origin: Origin, item: str) -> None:
    result = await origin.play(server("Get", id=item), "a bug", way=pb.Ending.WAY_THROW)
    assert result.code is StatusCode.UNKNOWN
    assert (await origin.play(server("Get", id=item), "Teapot")).text == "Teapot"


async def test_a_waiting_caller_does_not_get_anothers_answer(
    server: Server, origin: Origin, item: str
) -> None:
    first = server("Get", id=item)
    handler, second = await origin.next(), server("Get", id=item)
    handler.end("not you", StatusCode.PERMISSION_DENIED)
    assert (await first).code is StatusCode.PERMISSION_DENIED
    assert seen(await origin.play(second, "Teapot"))[:2] == ("OK", "Teapot")


@both_ways
@pytest.mark.parametrize("code", [StatusCode.UNAVAILABLE, StatusCode.DEADLINE_EXCEEDED])
async def test_an_outage_gets_the_old_response(
    server: Server, origin: Origin, raw: Client, item: str, way: int, code: StatusCode
) -> None:
    await origin.play(server("Price", id=item), "10")
    await expire(raw, f"price:{item}")
    result = await origin.play(server("Price", id=item), "down", code, way=way, trailers={"b": "2"})
    assert seen(result) == ("OK", "10", "fwd=stale; detail=fallback")
    assert "b" not in result.trailers


@pytest.mark.parametrize(
    ("code", "way"), [(StatusCode.INTERNAL, pb.Ending.WAY_ABORT), (StatusCode.UNKNOWN, pb.Ending.WAY_THROW)]
)
async def test_a_bug_does_not_get_the_old_response(
    server: Server, origin: Origin, raw: Client, item: str, way: int, code: StatusCode
) -> None:
    await origin.play(server("Price", id=item), "10")
    await expire(raw, f"price:{item}")
    assert (await origin.play(server("Price", id=item), "a bug", code, way=way)).code is code


@both_ways
@pytest.mark.parametrize("code", [StatusCode.PERMISSION_DENIED, StatusCode.NOT_FOUND])
async def test_an_answer_ends_the_old_response(
    server: Server, origin: Origin, raw: Client, item: str, way: int, code: StatusCode
) -> None:
    await origin.play(server("Price", id=item), "10")
    await expire(raw, f"price:{item}")
    for each in code, StatusCode.UNAVAILABLE:
        assert (await origin.play(server("Price", id=item), "no", each, way=way)).code is each


async def test_a_refused_load_is_unavailable_with_a_delay(servers: list[Server], origin: Origin) -> None:
    """All at once, because a caller may be queued for ten seconds."""
    holder = servers[0]("Report", id=secrets.token_hex(8))
    handler = await origin.next()
    results = await asyncio.gather(*(server("Report", id=secrets.token_hex(8)) for server in servers))
    handler.end()
    await holder
    for result in results:
        assert (result.code, result.source) == (StatusCode.UNAVAILABLE, "detail=refused")
        [detail] = status_pb2.Status.FromString(result.trailers["grpc-status-details-bin"]).details
        assert detail.Unpack(info := error_details_pb2.RetryInfo())
        assert (delay := info.retry_delay.ToMilliseconds()) >= 1_000
        assert int(result.trailers["grpc-retry-pushback-ms"]) == delay
        assert "cache-status" not in result.headers


async def test_a_caller_who_leaves_stalls_nobody_and_leaves_nothing_incomplete(
    server: Server, origin: Origin, item: str
) -> None:
    first = server("Get", id=item, heeds=True, timeout=2)
    handler, second = await origin.next(), server("Get", id=item)
    assert seen(await origin.play(second, "Teapot")) == ("OK", "Teapot", "fwd=miss")
    assert (await first).code is StatusCode.DEADLINE_EXCEEDED or (await first).text == "incomplete"
    handler.end()


async def test_waiting_callers_that_have_left_hold_no_threads(
    server: Server, origin: Origin, item: str
) -> None:
    """The servers have at most 32."""
    loading = server("Get", id=item)
    handler = await origin.next()
    for result in await asyncio.gather(*(server("Get", id=item, timeout=1) for _ in range(40))):
        # gRPC-Go resets the stream at the deadline, which may come before the caller's own timer.
        assert result.code in (StatusCode.DEADLINE_EXCEEDED, StatusCode.CANCELLED)
    assert (await origin.play(server("Plain", timeout=30), "served")).text == "served"
    handler.end()
    await loading


@pytest.mark.parametrize(
    ("code", "way", "is_removed"),
    [
        (StatusCode.OK, pb.Ending.WAY_RETURN, True),
        (StatusCode.INTERNAL, pb.Ending.WAY_ABORT, True),
        (StatusCode.INVALID_ARGUMENT, pb.Ending.WAY_RETURN, True),
        (StatusCode.UNKNOWN, pb.Ending.WAY_THROW, True),
        (StatusCode.UNAUTHENTICATED, pb.Ending.WAY_ABORT, False),
        (StatusCode.PERMISSION_DENIED, pb.Ending.WAY_RETURN, False),
    ],
)
async def test_all_but_strangers_invalidate(
    server: Server, origin: Origin, item: str, code: StatusCode, way: int, is_removed: bool
) -> None:
    update = server("Update", id=item)
    handler = await origin.next()
    for method in "Get", "Search":  # While the handler runs, so that an earlier invalidation misses them.
        await origin.play(server(method, id=item, user="ann"), "old")
    handler.end("own", code, way=way)
    assert (await update).code is code
    for method in "Get", "Search":
        result = await origin.play(server(method, id=item, user="ann"), "new")
        assert result.text == ("new" if is_removed else "old")


@pytest.mark.parametrize("code", [StatusCode.OK, StatusCode.INTERNAL])
async def test_the_response_waits_for_the_invalidation(
    server: Server, origin: Origin, node: NodeProcess, item: str, code: StatusCode
) -> None:
    update = server("Update", id=item)
    handler = await origin.next()
    node.pause()
    try:
        handler.end("own", code, way=pb.Ending.WAY_RETURN if code is StatusCode.OK else pb.Ending.WAY_ABORT)
        for _ in range(20):  # Time for a response that does not wait.
            await origin.play(server("Plain"))
        assert not update.done()
    finally:
        node.resume()
    assert seen(await update) == (code.name, "own", "")


async def test_a_caller_who_has_left_invalidates(
    server: Server, origin: Origin, raw: Client, item: str
) -> None:
    await origin.play(server("Get", id=item), "old")
    update = server("Update", id=item)
    handler = await origin.next()
    update.cancel()
    await origin.play(server("Plain"))
    handler.end()
    await expire(raw, f"product:{item}:''")


async def test_a_handler_that_was_cut_short_invalidates_again(
    servers: list[Server], origin: Origin, raw: Client
) -> None:
    """Its query may commit after the first invalidation. All at once, since the second takes five seconds."""
    keys = {server: secrets.token_hex(8) for server in servers}
    for item in keys.values():
        await raw.set(f"product:{item}:en", b"old")
    calls = [server("Update", id=item, locale="en", timeout=2) for server, item in keys.items()]
    handlers = [await origin.next() for _ in calls]
    await asyncio.gather(*calls)
    for server in servers:  # Time for it to learn of the deadline.
        await origin.play(server("Plain"))
    for handler in handlers:
        handler.end("cut short", StatusCode.DEADLINE_EXCEEDED)
    for item in keys.values():
        await expire(raw, f"product:{item}:en")
        await raw.set(f"product:{item}:en", b"loaded before the commit")
    for item in keys.values():
        await expire(raw, f"product:{item}:en")


async def test_without_the_cache_calls_are_served_in_time_and_invalidate_later(
    servers: list[Server], origin: Origin, node: NodeProcess, raw: Client
) -> None:
    """The clients' timeout is 40 s. It is the last scenario, since they need time to trust the node again."""
    items = {server: secrets.token_hex(8) for server in servers}
    for server, item in items.items():
        await origin.play(server("Get", id=item), "old")
        await raw.set(f"search:{item}", b"old", tags=[f"search:{item}"])
    loading = [server("Get", id=item, locale="de", timeout=6) for server, item in items.items()]
    handlers = [await origin.next() for _ in loading]
    node.pause()
    try:
        for handler in handlers:
            handler.end("loaded")
        assert {seen(each)[:2] for each in await asyncio.gather(*loading)} == {("OK", "loaded")}
        for method, text in ("Update", "done"), ("Get", "new"), ("Stock", "3"):
            calls = [server(method, id=item, timeout=6) for server, item in items.items()]
            for _ in calls:
                (await origin.next()).end(text)
            assert [seen(each)[:2] for each in await asyncio.gather(*calls)] == [("OK", text)] * len(calls)
    finally:
        node.resume()
    for item in items.values():
        await expire(raw, f"product:{item}:''")
        await expire(raw, f"search:{item}")
