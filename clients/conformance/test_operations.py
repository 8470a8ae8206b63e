"""Scenarios on a healthy cluster: operations, values and locks."""

import asyncio
import hashlib
import random
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from cacheservice import Client
from cacheservice.client.values.values import COMPRESSED
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import StatsRequest
from cacheservice.v1.cache_pb2 import Attempt
from clients.conformance.adapter import Adapter, CallError, polling
from clients.conformance.stored import HOUR_MS, LEASE_MS, until_stored
from clients.conformance.write_vectors import JSON_VALUES
from tests.certificates import NAME, Authority, settings_of

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]


async def test_set_get_touch_and_delete(client: Adapter, raw: Client, key: str) -> None:
    assert await client("get", key=key) is None
    assert await client("touch", key=key, ttl_ms=HOUR_MS) is False
    version = await client("set", key=key, value="Ada", ttl_ms=HOUR_MS)
    found = await raw.lookup(key)
    assert (found.value, str(found.version)) == (b'"Ada"', version)
    assert found.ttl == pytest.approx(3_600, 0.1)
    assert await client("get", key=key) == "Ada"
    assert await client("touch", key=key, ttl_ms=2 * HOUR_MS) is True
    assert (await raw.lookup(key)).ttl == pytest.approx(7_200, 0.1)
    assert [await client("delete", key=key) for _ in range(2)] == [True, False]


async def test_conditions(client: Adapter, key: str) -> None:
    assert await client("set", key=key, value=0, if_present=True) is None
    first = await client("set", key=key, value=1, if_absent=True)
    assert await client("set", key=key, value=0, if_absent=True) is None
    second = await client("set", key=key, value=2, if_version=first)
    assert await client("set", key=key, value=0, if_version=first) is None
    assert await client("delete", key=key, if_version=first) is False
    assert await client("get", key=key) == 2
    assert await client("delete", key=key, if_version=second) is True


async def test_counters_have_64_bits(client: Adapter, key: str) -> None:
    assert await client("increment", key=key, delta="-2") == "-2"
    assert await client("get", key=key) == -2
    assert await client("increment", key=key, delta=str(2**63 - 1)) == str(2**63 - 3)
    with pytest.raises(CallError, match="COUNTER_OVERFLOW"):
        await client("increment", key=key, delta="3")


async def test_a_bad_call_does_not_fail_its_batch(client: Adapter, key: str) -> None:
    await client("set", key=key, value="Ada")
    calls = [
        (client("get", key=key), "Ada"),
        (client("get", key=""), "INVALID_ARGUMENT"),
        (client("get", key=f"{{{key}}}" + "é" * 1_536), "INVALID_ARGUMENT"),
        (client("set", key=key, value=1, tags=["a" * 129]), "INVALID_ARGUMENT"),
        (client("set", key=key, value=1, ttl_ms=10**12), "INVALID_ARGUMENT"),
        (client("set", key=key, value=1, ttl_ms=-5), "INVALID_ARGUMENT"),
        (client("set_many", values={key: "Ada"}), "None"),
        (client("increment", key=key, delta="1"), "NOT_A_COUNTER"),
        (client("increment", key=f"{{{key}}}", delta="1"), "1"),
    ]
    results = await asyncio.gather(*(call for call, _ in calls), return_exceptions=True)
    assert [str(result).partition(":")[0] for result in results] == [expected for _, expected in calls]


async def test_more_keys_than_fit_in_a_batch(client: Adapter, key: str) -> None:
    values = {f"{key}:{number}": number for number in range(100)}
    keys = [*values, *(f"{{{key}}}{number}" for number in range(10_001))]
    await client("set_many", values=values)
    assert await client("get_many", keys=keys) == values
    assert await client("delete_many", keys=[key, *values]) == len(values)
    assert await client("get_many", keys=[]) == {}


async def test_a_value_above_the_default_limit_of_grpc(client: Adapter, raw: Client, key: str) -> None:
    await raw.set(key, b" " * 5_000_000 + b"1")
    assert await client("get", key=key) == 1


async def test_invalidation(client: Adapter, key: str) -> None:
    await client("set", key=f"{key}:tagged", value=1, tags=["other", key])
    await client("set_many", values={key: 2, f"{key}:a": 3, f"{key}:b": 4})
    assert await client("invalidate_tag", tag=key) == 1
    assert await client("invalidate_prefix", prefix=f"{key}:") == 2
    assert await client("get_many", keys=[key, f"{key}:a", f"{key}:tagged"]) == {key: 2}


@pytest.mark.parametrize("pattern", ["tag", "prefix"])
async def test_gradual_invalidation(client: Adapter, key: str, pattern: str) -> None:
    keys, call, named = [f"{key}:{number}" for number in range(20)], f"invalidate_{pattern}", {pattern: key}
    for each in keys:
        await client("set", key=each, value=1, tags=[key])
    with pytest.raises(CallError, match="INVALID_ARGUMENT"):
        await client(call, over_ms=HOUR_MS + 1, **named)
    assert await client(call, over_ms=HOUR_MS, **named) == 0
    assert len(await client("get_many", keys=keys)) > len(keys) / 2
    await client(call, over_ms=1_000, **named)
    await client("set", key=keys[0], value=2, tags=[key])
    async for _ in polling():
        if await client("get_many", keys=keys) == {keys[0]: 2}:
            break


async def test_calls_go_to_the_primary(client: Adapter, cluster: LocalCluster, raw: Client, key: str) -> None:
    async def forwarded() -> int:
        calls = (raw.nodes.at(address).admin.Stats(StatsRequest()) for address in cluster.addresses)
        return sum(stats.forwarded for stats in await asyncio.gather(*calls))

    async for _ in polling():  # The client may still be learning the ring.
        before = await forwarded()
        await asyncio.gather(*(client("get", key=f"{key}:{number}") for number in range(50)))
        if await forwarded() == before:
            break


async def test_equal_reads_share_a_row(client: Adapter, cluster: LocalCluster, raw: Client, key: str) -> None:
    async def hits() -> int:
        calls = (raw.nodes.at(address).admin.Stats(StatsRequest()) for address in cluster.addresses)
        return sum(stats.hits for stats in await asyncio.gather(*calls))

    keys = [f"{{{key}}}:{name}" for name in ("a", "a", "hash", "missing", "b")]
    await client("set_many", values={keys[0]: 1, keys[4]: 2})
    await raw.hash(keys[2]).set({"field": b""})
    async for _ in polling():  # On a busy machine, the calls may not meet.
        before = await hits()
        first = client("get", key=keys[0])
        calls = [client("get", key=each) for each in keys * 40]
        _, _, *found = await asyncio.gather(
            first, client("cancel", call=first.id), *calls, return_exceptions=True
        )
        assert [str(each).partition(":")[0] for each in found] == ["1", "1", "WRONG_KIND", "None", "2"] * 40
        if await hits() - before <= 60:
            break


async def test_a_read_joins_none_from_before_a_write(client: Adapter, raw: Client, key: str) -> None:
    earlier = []
    for number in range(10):
        earlier += [client("get", key=key) for _ in range(10)]
        await raw.set(key, b"%d" % number)
        assert await client("get", key=key) == number
    await asyncio.gather(*earlier)


async def test_tls_and_tokens(adapter: Adapter, tmp_path: Path) -> None:
    tls, stranger = Authority().issue(tmp_path / "node"), Authority().issue(tmp_path / "stranger")
    access = tmp_path / "access.toml"
    access.write_text(
        f'nodes.certificates = ["{NAME}"]\n[applications.shop]\nread = ["cart:"]\nwrite = ["cart:"]\n'
        f'tokens = ["sha256:{hashlib.sha256(b"test-token").hexdigest()}"]'
    )
    async with LocalCluster(1, access_file=access, tls_client_auth="optional", **settings_of(tls)) as node:
        async with adapter.opened(*node.addresses, ca_file=str(tls.ca), token="test-token") as client:
            assert await client("set", key="cart:1", value=1)
            with pytest.raises(CallError, match="PERMISSION_DENIED"):
                await client("get", key="user:1")
        async with adapter.opened(*node.addresses, ca_file=str(tls.ca), token="other-token") as client:
            with pytest.raises(CallError, match="UNAUTHENTICATED"):
                await client("get", key="cart:1")
        async with adapter.opened(*node.addresses, ca_file=str(stranger.ca), timeout_ms=300) as client:
            with pytest.raises(CallError, match=r"UNAVAILABLE|DEADLINE_EXCEEDED"):
                await client("get", key="cart:1")


async def test_a_certificate_for_another_address_is_refused(adapter, tmp_path):
    tls = Authority().issue(tmp_path / "node", NAME, "127.0.0.2")
    async with (
        LocalCluster(1, tls_client_auth="optional", **settings_of(tls)) as node,
        adapter.opened(*node.addresses, ca_file=str(tls.ca), timeout_ms=300) as client,
    ):
        with pytest.raises(CallError, match=r"UNAVAILABLE|DEADLINE_EXCEEDED"):
            await client("get", key="cart:1")


async def test_languages_read_each_others_values(clients: list[Adapter], raw: Client, key: str) -> None:
    values = {f"{key}:é🙂{number}": value for number, value in enumerate(JSON_VALUES)}
    values[key] = " ".join(f"item {number}" for number in random.Random(0).sample(range(10**6), 10_000))
    for writer in clients:
        await writer("set_many", values=values)
        assert (await raw.get(key, b"")).startswith(COMPRESSED), writer
        for reader in clients:
            assert await reader("get_many", keys=list(values)) == values, (writer, reader)
            assert [await reader("get_or_load", key=each) for each in values] == list(values.values())
        await raw.delete_many(values)


async def test_a_client_that_does_not_compress_reads_compressed_values(
    adapter: Adapter, cluster: LocalCluster, raw: Client, key: str
) -> None:
    await raw.set(key, COMPRESSED + zlib.compress(b'"text"'))
    message = Attempt(request_id=7).SerializeToString()
    await raw.set(f"{key}:message", COMPRESSED + zlib.compress(message))
    async with adapter.opened(cluster.addresses[0], compress_above=None):
        assert await adapter("get", key=key) == await adapter("get_or_load", key=key) == "text"
        await adapter("copy", key=f"{key}:message", to=f"{key}:copy", message=True)
    assert await raw.get(f"{key}:copy") == message


async def test_a_miss_an_absence_and_an_undecodable_value_differ(
    client: Adapter, raw: Client, key: str
) -> None:
    assert await client("lookup", key=key) == "miss"
    call = client("get_or_load", key=key, absent_ttl_ms=HOUR_MS)
    await client.finish_load(value=None)
    await call
    await until_stored(raw, key, "ABSENT")
    assert await client("lookup", key=key) == "absent"
    for stored in (b"no JSON", b"", b'"\xff"'):
        await raw.set(key, stored)
        with pytest.raises(CallError, match="UNDECODABLE_VALUE"):
            await client("lookup", key=key)


async def test_a_64_bit_id_is_kept_or_refused(client: Adapter, raw: Client, key: str) -> None:
    for stored, may_fail in (
        (b'{"id":1234567890123456789}', client.language != "python"),
        (b'["\\"1234567890123456789",9007199254740991,0.1234567890123456]', False),
    ):
        await raw.set(key, stored)
        [result] = await asyncio.gather(client("copy", key=key, to=f"{key}:copy"), return_exceptions=True)
        is_refused = may_fail and str(result).startswith("UNDECODABLE_VALUE")
        assert is_refused or await raw.get(f"{key}:copy") == stored, result


async def test_protobuf_messages_keep_their_bytes(client: Adapter, raw: Client, key: str) -> None:
    for message in (Attempt(request_id=2**62 + 1, timeout_seconds=7), Attempt()):
        await raw.set(key, message.SerializeToString())
        await client("copy", key=key, to=f"{key}:copy", message=True)
        assert await raw.get(f"{key}:copy") == message.SerializeToString()


async def test_a_mistaken_time_to_live_is_refused(client: Adapter, key: str) -> None:
    with pytest.raises(CallError, match="INVALID_ARGUMENT"):
        await client("mistaken_set", key=key)
    assert await client("get", key=key) is None


async def test_languages_share_counters_and_rate_limits(clients: list[Adapter], key: str) -> None:
    counts = await asyncio.gather(*(each("increment", key=key, delta="1") for each in clients * 50))
    assert sorted(map(int, counts)) == list(range(1, len(counts) + 1))
    calls = (each("rate_limit", key=f"{key}:rate", limit=5, period_ms=HOUR_MS) for each in clients * 10)
    allowed = [decision["remaining"] for decision in await asyncio.gather(*calls) if decision["allowed"]]
    assert sorted(allowed) == [0, 1, 2, 3, 4]


async def test_locks_are_renewed_and_exclude_all_languages(
    clients: list[Adapter], raw: Client, key: str
) -> None:
    tokens = [await holder("lock", key=f"{key}:{holder}", ttl_ms=LEASE_MS) for holder in clients]
    await raw.set(key, b"", ttl=LEASE_MS / 1_000)
    await until_stored(raw, key, "MISS")
    for holder, successor, token in zip(clients, clients[1:] + clients[:1], tokens, strict=True):
        name = f"{key}:{holder}"
        waiting = successor("lock", key=name, ttl_ms=HOUR_MS, wait=True)
        for other in clients:
            assert await other("lock", key=name, ttl_ms=HOUR_MS) is None
        assert not waiting.done()
        assert await holder("unlock", key=name) is True
        assert int(await waiting) > int(token)
        assert await successor("unlock", key=name) is True


async def test_a_lost_lock_is_left_to_its_new_holder(client: Adapter, raw: Client, key: str) -> None:
    assert await client("lock", key=key, ttl_ms=HOUR_MS)
    await raw.set(key, b"another holder")
    assert await client("unlock", key=key) is False
    assert await raw.get(key) == b"another holder"


async def test_a_cancelled_call_leaves_no_lock(client: Adapter, key: str) -> None:
    for _ in range(10):
        call = client("lock", key=key, ttl_ms=HOUR_MS, wait=True)
        await client("cancel", call=call.id)
        with suppress(CallError):
            await call
            await client("unlock", key=key)
    assert await client("lock", key=key, ttl_ms=HOUR_MS, wait=True)
    await client("unlock", key=key)


@pytest.mark.parametrize(
    "size",
    [200_000, 400_000, 800_000, 2 << 20, 9 << 20],
    ids=["for a share", "for a value", "for a batch", "for a message", "for the client"],
)
async def test_a_value_that_is_too_large_removes_the_old_one(adapter: Adapter, size: int) -> None:
    limits: dict[str, Any] = {
        "max_memory": 16 << 20,
        "max_value_bytes": 300_000,
        "max_message_bytes": 1 << 19,
    }
    namespaces = {"page": {"share": 0.01}, "session": {"policy": "noeviction", "share": 0.01}}
    async with (
        LocalCluster(1, namespaces=namespaces, **limits) as small,
        adapter.opened(small.addresses[0], compress_above=1 << 30),
    ):
        for key, condition, left in (
            ("page:a", {}, None),
            ("page:b", {"if_present": True}, "old"),
            ("session:1", {}, "old"),
        ):
            await adapter("set", key=key, value="old")
            with pytest.raises(CallError):
                await adapter("set", key=key, value="x" * size, **condition)
            assert await adapter("get", key=key) == left
        values = {"page:a": "new", "page:b": "x" * size, "page:c": "new"}
        await adapter("set_many", values=dict.fromkeys(values, "old"))
        with pytest.raises(CallError):
            await adapter("set_many", values=values)
        assert [await adapter("get", key=key) for key in values] == ["new", None, "new"]
