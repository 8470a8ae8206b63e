"""An old value answers an outage, and no other error."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from cacheservice import Client
from cacheservice.client.loading.load import SLOW_FAILURE_SECONDS
from cacheservice.driver.v1 import driver_pb2
from cacheservice.testing import LocalCluster, free_port
from cacheservice.v1.cache_pb2 import ERROR_KIND_OUTAGE
from clients.conformance.adapter import WAIT_SECONDS, Adapter, Call, CallError
from clients.conformance.proxy import Proxy
from clients.conformance.stored import HOUR_MS, take_lease, until_stored

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

OUTAGES = [
    *("timeout", "connection", "http:408", "http:429", "http:500", "http:503"),
    *("grpc:UNAVAILABLE", "grpc:DEADLINE_EXCEEDED", "grpc:RESOURCE_EXHAUSTED"),
    *("sql:40P01", "sql:55P03", "sql:57014", "http:503<sql:HY000"),
]
ANSWERS = [
    *("no_rows", "http:400", "http:401", "http:403", "http:404", "http:410"),
    *("grpc:NOT_FOUND", "grpc:PERMISSION_DENIED", "grpc:UNAUTHENTICATED", "grpc:FAILED_PRECONDITION"),
    *("sql:42501", "sql:P0001", "sql:45000", "http:503<sql:42501", "http:404<sql:57014"),
]
OTHERS = [
    *("", "grpc:UNKNOWN", "grpc:INTERNAL", "grpc:CANCELLED", "grpc:ABORTED", "grpc:DATA_LOSS"),
    *("sql:55000", "http:503<sql:42601"),
]
OUTAGE, ANSWER, OTHER = OUTAGES[0], ANSWERS[0], OTHERS[0]
OLD, ERROR = "the old value", "the loader's error"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster() -> AsyncIterator[LocalCluster]:
    """The operator has set stale_if_error_seconds, as the guides recommend."""
    settings = ("lease_seconds", "retry_seconds", "slow_failure_seconds", "stale_if_error_seconds")
    every_hit = {"verify": 1, "verify_loads_per_second": 1_000_000}
    namespaces = {"slow": {"slow_failure_seconds": 0}, "verified": every_hit}
    async with LocalCluster(1, namespaces=namespaces, **dict.fromkeys(settings, 3_600)) as cluster:
        yield cluster


async def expire(client: Adapter, raw: Client, key: str, **options: Any) -> None:
    """Loads OLD, and waits until it is no longer fresh."""
    call = client("get_or_load", key=key, ttl_ms=1, **options)
    await client.finish_load(value=OLD)
    await call
    await until_stored(raw, key, "STALE" if "stale_ms" in options else "MISS")


async def end_with(client: Adapter, load: int, kind: str, text: str = ERROR) -> None:
    await client("loaded", call=load, error=text, **({"error_kind": kind} if kind else {}))


async def result_of(call: Call) -> Any:
    """Returns the call's value, or ERROR if it has failed with its own loader's error."""
    try:
        return await call
    except CallError as error:
        if not str(error).startswith("LOADER_ERROR"):
            raise
        return ERROR


async def fail(client: Adapter, key: str, kind: str, text: str = ERROR, **options: Any) -> Any:
    """Makes a call whose loader runs and fails."""
    call = client("get_or_load", key=key, **options)
    await end_with(client, await client.next_load(), kind, text)
    return await result_of(call)


async def test_an_outage_gets_the_old_value(client: Adapter, raw: Client, key: str) -> None:
    for kind in OUTAGES:
        await expire(client, raw, key + kind)
        assert await fail(client, key + kind, kind) == OLD, kind


async def test_an_answer_reaches_its_caller_and_ends_the_old_value(
    client: Adapter, raw: Client, key: str
) -> None:
    for kind in ANSWERS:
        await expire(client, raw, key + kind)
        assert await fail(client, key + kind, kind, stale_if_error_ms=HOUR_MS) == ERROR, kind
        assert await fail(client, key + kind, OUTAGE) == ERROR, kind


async def test_another_error_reaches_its_caller_and_leaves_the_old_value_for_an_outage(
    client: Adapter, raw: Client, key: str
) -> None:
    for kind in OTHERS:
        await expire(client, raw, key + kind)
        assert await fail(client, key + kind, kind) == ERROR, kind
        assert await fail(client, key + kind, kind, stale_if_error_ms=HOUR_MS) == ERROR, kind
        assert await fail(client, key + kind, OUTAGE) == OLD, kind


@pytest.mark.parametrize(
    ("kind", "result", "left"), [(OUTAGE, OLD, "STALE"), (ANSWER, ERROR, "MISS"), (OTHER, ERROR, "STALE")]
)
async def test_a_failed_refresh_of_a_stale_value(
    client: Adapter, raw: Client, key: str, kind: str, result: str, left: str
) -> None:
    await expire(client, raw, key, stale_ms=HOUR_MS)
    assert await fail(client, key, kind) == result
    assert (await raw.lookup(key)).outcome.name == left


async def test_an_answer_in_the_background_ends_the_stale_value(
    client: Adapter, raw: Client, key: str
) -> None:
    await expire(client, raw, key, stale_ms=HOUR_MS)
    assert await fail(client, key, ANSWER, background=True) == OLD
    await until_stored(raw, key, "MISS")


@pytest.mark.parametrize("is_answer", [True, False], ids=["answer", "value"])
async def test_the_end_of_a_load_is_repeated_if_the_connection_is_broken(
    adapter: Adapter, key: str, is_answer: bool
) -> None:
    proxy, front, back = Proxy(), free_port(), free_port()
    async with (
        proxy.listening("127.0.0.1", front, back),
        LocalCluster(listen=f"127.0.0.1:{back}", advertise=f"127.0.0.1:{front}"),
        Client(f"127.0.0.1:{back}", routing="proxy", timeout=WAIT_SECONDS) as raw,
        adapter.opened(f"127.0.0.1:{front}", timeout_ms=2_000) as client,
    ):
        await expire(client, raw, key, stale_ms=HOUR_MS)
        call = client("get_or_load", key=key)
        await client.next_load()
        with proxy.severed():
            with pytest.raises(CallError):  # So the client knows that it has no connection.
                await client("get", key=key)
            if is_answer:
                await end_with(client, call.id, ANSWER)
            else:
                await client("loaded", call=call.id, value="new")
            assert await result_of(call) == (ERROR if is_answer else "new")
        await until_stored(raw, key, "MISS" if is_answer else "HIT")


@pytest.mark.parametrize(("kind", "result"), [(OUTAGE, 1), (ANSWER, ERROR), (OTHER, 1)])
async def test_only_an_answer_takes_the_place_of_a_fresh_value(
    client: Adapter, raw: Client, key: str, kind: str, result: Any
) -> None:
    """The value took so long to load that it is refreshed early. The second is written during a load."""
    early = driver_pb2.SetRequest(key=key, value=b"1", ttl_seconds=100, load_seconds=3_600)
    await raw.nodes.at(raw.nodes.targets[0]).driver.Set(early)
    while True:
        call, load = client("get_or_load", key=key), asyncio.ensure_future(client.next_load())
        await asyncio.wait((call, load), return_when=asyncio.FIRST_COMPLETED)
        if not load.cancel():
            break
    await end_with(client, load.result(), kind)
    assert (await result_of(call), await raw.get(key)) == (result, b"1")

    await raw.delete(key)
    call = client("get_or_load", key=key)
    await client.next_load()
    await raw.set(key, b"1")
    await end_with(client, call.id, kind)
    assert (await result_of(call), await raw.get(key)) == (result, b"1")


async def test_an_answer_to_a_verification_leaves_the_hit_a_hit(
    client: Adapter, raw: Client, key: str
) -> None:
    await raw.set(key := f"verified:{key}:{client}", b"1")
    assert (await fail(client, key, ANSWER), await raw.get(key)) == (1, b"1")


async def test_answers_never_pause_a_key(client: Adapter, key: str) -> None:
    assert [await fail(client, f"slow:{key}", ANSWER) for _ in range(3)] == [ERROR] * 3


async def test_slow_answers_are_not_shared_while_no_node_responds(adapters: list[Adapter], key: str) -> None:
    async def play(adapter: Adapter) -> None:
        async with adapter.opened(f"127.0.0.1:{free_port()}") as client:
            calls = [client("get_or_load", key=key) for _ in range(3)]
            for _ in calls:
                load = await client.next_load()
                await asyncio.sleep(SLOW_FAILURE_SECONDS)
                await end_with(client, load, ANSWER)
            assert [await result_of(call) for call in calls] == [ERROR] * 3

    await asyncio.gather(*map(play, adapters))


async def test_the_refusal_of_a_nested_load_is_an_outage(client: Adapter, raw: Client, key: str) -> None:
    paused = f"slow:{key}"
    for _ in range(2):
        failure = driver_pb2.ReleaseLeaseRequest(
            key=paused,
            lease_token=await take_lease(raw, paused),
            error="no database",
            error_kind=ERROR_KIND_OUTAGE,
        )
        await raw.nodes.at(raw.nodes.targets[0]).driver.ReleaseLease(failure)
    await expire(client, raw, key)
    call = client("get_or_load", key=key)
    await client.finish_load(value=1, nested=paused)
    assert await call == OLD


@pytest.mark.parametrize(("kind", "outcome"), [(OUTAGE, OLD), (OTHER, "LOAD_FAILED")])
async def test_a_paused_nested_load_has_the_kind_of_the_error_that_paused_it(
    client: Adapter, raw: Client, key: str, kind: str, outcome: str
) -> None:
    assert [await fail(client, f"slow:{key}", kind) for _ in range(2)] == [ERROR] * 2
    await expire(client, raw, key)
    call = client("get_or_load", key=key)
    await client.finish_load(value=1, nested=f"slow:{key}")
    [result] = await asyncio.gather(call, return_exceptions=True)
    assert str(result).startswith(outcome)


async def test_the_applications_predicate_overrides_the_rule(adapter: Adapter, raw: Client, key: str) -> None:
    async with adapter.opened(*raw.nodes.targets, outage_text="is down", answer_text="is banned") as client:
        for number, (kind, text, result) in enumerate(
            [
                *((kind, "it is down", OLD) for kind in (OTHER, ANSWER, "sql:42501")),
                (OUTAGE, "no opinion", OLD),
            ]
        ):
            await expire(client, raw, f"{key}:{number}")
            assert await fail(client, f"{key}:{number}", kind, text) == result
        for kind in (OUTAGE, OTHER, "sql:57014"):
            await expire(client, raw, key + kind)
            assert await fail(client, key + kind, kind, "he is banned", stale_if_error_ms=HOUR_MS) == ERROR
            assert await fail(client, key + kind, OUTAGE) == ERROR
