"""Scenarios of hashes, lists, sets and sorted sets. test_faults.py has those with failures."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import cycle
from typing import Any

import pytest

from cacheservice import Client
from cacheservice.client.keys.tenants import Scope
from cacheservice.testing import LocalCluster
from clients.conformance.adapter import COMPRESS_ABOVE, WAIT_SECONDS, Adapter, Call, CallError, polling
from clients.conformance.stored import HOUR_MS

pytestmark = [pytest.mark.e2e, pytest.mark.asyncio(loop_scope="module")]

LONG = "é" * COMPRESS_ABOVE
KINDS = {
    "hash": ("set", "fields", {"a": 1, "b": LONG}, "all", {"a": 1, "b": LONG}),
    "list": ("push", "elements", [1, LONG], "range", [1, LONG]),
    "unsorted_set": ("add", "members", ["é"], "members", ["é"]),
    "sorted_set": ("add", "scores", {"a": 2.5, "é": -1}, "range", [["é", -1], ["a", 2.5]]),
}
"""For each kind: a write, its argument with some contents, and a read with its result."""


def handle(client: Adapter, kind: str, key: str, **common: Any) -> Callable[..., Call]:
    return lambda method, **arguments: client(f"{kind}.{method}", key=key, **common, **arguments)


def fill(client: Adapter, kind: str, key: str, **options: Any) -> Call:
    write, argument, contents, _, _ = KINDS[kind]
    return client(f"{kind}.{write}", key=key, **{argument: contents}, **options)


async def has_contents(client: Adapter, kind: str, key: str, **options: Any) -> bool:
    *_, read, result = KINDS[kind]
    return bool(await client(f"{kind}.{read}", key=key, **options) == result)


async def fields(write: Call, *names: str) -> list[Any]:
    result = await write
    return [result[name] for name in names]


async def test_a_hash(client: Adapter, raw: Client, key: str) -> None:
    session = handle(client, "hash", key)
    assert (await session("all"), await session("get", name="a"), await session("size")) == ({}, None, 0)
    assert await fields(session("set", fields={"a": [1], "b": "x"}), "done", "added", "size") == [True, 2, 2]
    assert await fields(session("set", fields={"a": 2, "c": 3}, if_absent=True), "added", "size") == [1, 3]
    assert await session("get", name="a") == [1]
    assert await session("get_many", names=["c", "none", "b"]) == {"b": "x", "c": 3}
    assert await session("get_many", names=[]) == {}
    assert await fields(session("incr", name="c", delta="-5"), "value") == ["-2"]
    assert await fields(session("incr", name="d", delta="1", initial=str(2**62)), "value") == [str(2**62 + 1)]
    with pytest.raises(CallError, match="NOT_A_COUNTER"):
        await session("incr", name="b", delta="1")
    assert await fields(session("remove", names=["d", "none"]), "removed", "size") == [1, 3]
    assert (await session("all"), await session("size")) == ({"a": [1], "b": "x", "c": -2}, 3)

    await session("set", fields={"brief": 1}, field_ttl_ms=1)
    async for _ in polling():
        if await session("get", name="brief") is None:
            break
    await raw.hash(key).set({"bad": b"\xff"})
    assert await session("get", name="bad") is None
    assert await session("get_many", names=["bad", "c"]) == {"c": -2}
    with pytest.raises(CallError, match="UNDECODABLE_VALUE"):
        await session("all")


async def test_a_list(client: Adapter, key: str) -> None:
    recent = handle(client, "list", key)
    assert await fields(recent("pop"), "elements", "size") == [[], 0]
    assert await fields(recent("push", elements=[3, 4, 5]), "done", "size") == [True, 3]
    assert await fields(recent("push", elements=[2, 1], at_front=True, keep_newest=4), "size") == [4]
    assert (await recent("range"), await recent("size")) == ([1, 2, 3, 4], 4)
    assert (await recent("range", first=1, count=2), await recent("range", first=-1)) == ([2, 3], [4])
    assert await fields(recent("pop"), "elements", "size") == [[4], 3]
    assert await fields(recent("pop", count=2, at_front=True), "elements", "size") == [[1, 2], 1]
    assert await fields(recent("pop", count=9, idempotency_key="job"), "elements", "version") == [[3], "0"]
    assert await fields(recent("pop", timeout_ms=20), "elements") == [[]]
    with pytest.raises(CallError, match="INVALID_ARGUMENT"):
        await recent("pop", count=0)


async def test_a_set(client: Adapter, key: str) -> None:
    liked, read = (handle(client, "unsorted_set", f"test:{{{key}}}:{name}") for name in ("liked", "read"))
    others = [f"test:{{{key}}}:read"]
    assert await fields(liked("add", members=["a", "b", "c", "a"]), "added", "size") == [3, 3]
    assert await fields(liked("remove", members=["c", "none"]), "removed", "size") == [1, 2]
    assert (await liked("contains", member="a"), await liked("contains", member="c")) == (True, False)
    assert await liked("contains_many", members=["c", "b"]) == ["b"]
    assert await liked("contains_many", members=[]) == []
    assert (sorted(await liked("members")), await liked("size")) == (["a", "b"], 2)
    assert await liked("random", count=1) in (["a"], ["b"])
    assert sorted(await liked("random", count=5)) == ["a", "b"]
    await read("add", members=["b", "d"])
    assert sorted(await liked("union", keys=others)) == ["a", "b", "d"]
    assert await liked("intersection", keys=others) == ["b"]
    with pytest.raises(CallError, match="INVALID_ARGUMENT"):
        await liked("add", members=[""])


async def test_a_sorted_set(client: Adapter, key: str) -> None:
    board = handle(client, "sorted_set", key)
    assert await fields(board("add", scores={"a": 1, "b": 2, "c": 3}), "added", "changed") == [3, 0]
    for only_if, scores, counts in [
        ("absent", {"a": 9, "d": 4}, [1, 0]),
        ("present", {"a": 0, "x": 9}, [0, 1]),
        ("greater", {"a": -1, "d": 5}, [0, 1]),
        ("less", {"b": 9, "d": 4}, [0, 1]),
    ]:
        assert await fields(board("add", scores=scores, only_if=only_if), "added", "changed") == counts
    assert await fields(board("incr", member="e", delta=5.5), "value", "size") == [5.5, 5]
    assert await board("range") == [["a", 0], ["b", 2], ["c", 3], ["d", 4], ["e", 5.5]]
    assert await board("range", first=1, count=2, highest_first=True) == [["d", 4], ["c", 3]]
    assert await board("range_by_score", high=0) == [["a", 0]]
    assert await board("range_by_score", low=2, high=4, offset=1, count=1) == [["c", 3]]
    assert await board("range_by_score", low=4, highest_first=True) == [["e", 5.5], ["d", 4]]
    assert await board("scores", members=["a", "none", "e"]) == {"a": 0, "e": 5.5}
    assert [await board("rank", member=each) for each in ("a", "b", "none")] == [0, 1, None]
    assert await board("rank", member="b", highest_first=True) == 3
    assert (await board("count"), await board("count", low=0, high=3), await board("size")) == (5, 3, 5)

    assert await fields(board("remove", members=["c", "none"]), "removed", "size") == [1, 4]
    assert await fields(board("remove_ranks", first=0, count=1, highest_first=True), "removed") == [1]
    assert await fields(board("remove_scores", high=0), "removed") == [1]
    assert await fields(board("add", scores={"f": 6}, keep_highest=2), "size") == [2]
    assert await fields(board("incr", member="g", delta=1, keep_lowest=2), "size") == [2]
    assert await board("range") == [["g", 1], ["d", 4]]


async def test_a_feed_with_its_posts(client: Adapter, raw: Client, key: str) -> None:
    feed = handle(client, "sorted_set", key)
    await feed("add", scores={"1": 1, "2": 2, "3": 3, "4": 4})
    await client("set_many", values={f"{key}:1": "old", f"{key}:4": LONG})
    await raw.set(f"{key}:2", b"\xff")
    newest = await feed("entries", prefix=f"{key}:", first=0, count=3, highest_first=True)
    assert newest == [["4", LONG], ["3", None], ["2", None]]
    assert await feed("entries", prefix=f"{key}:", first=0, count=1, highest_first=False) == [["1", "old"]]


async def test_the_options_of_writes(client: Adapter, raw: Client, key: str) -> None:
    for kind in KINDS:
        name = f"{key}:{kind}"
        assert await fields(fill(client, kind, name, if_present=True), "done", "version") == [False, "0"]
        first = await fill(
            client, kind, name, if_version="0", ttl_ms=HOUR_MS, tags=[key], idempotency_key="a"
        )
        assert first["done"]
        assert not (await fill(client, kind, name, if_version="0"))["done"]
        assert await fields(fill(client, kind, name, idempotency_key="a"), "done") == [True]
        assert await has_contents(client, kind, name)
        assert (await fill(client, kind, name, if_version=first["version"], ttl_ms=9 * HOUR_MS))["done"]
        assert [0 < (each.ttl or 0) <= 3_600 async for each in raw.scan(name)] == [True]
        await fill(client, kind, name, ttl_ms=9 * HOUR_MS, renew=True)
        assert [(each.ttl or 0) > 3_600 async for each in raw.scan(name)] == [True]
    assert await client("invalidate_tag", tag=key) == len(KINDS)


async def test_another_kind_is_an_error(client: Adapter, key: str) -> None:
    await client("set", key=key, value=1)
    for kind in KINDS:
        for call in (fill(client, kind, key), client(f"{kind}.size", key=key)):
            with pytest.raises(CallError, match="WRONG_KIND"):
                await call
        with pytest.raises(CallError, match="WRONG_KIND"):
            await client(f"{kind}.get_or_load", key=key)


async def test_languages_share_collections(clients: list[Adapter], key: str) -> None:
    for kind in KINDS:
        for writer in clients:
            await fill(writer, kind, f"{key}:{kind}:{writer}")
            for reader in clients:
                assert await has_contents(reader, kind, f"{key}:{kind}:{writer}"), (writer, reader)


async def test_iterations_go_beyond_a_page(client: Adapter, key: str) -> None:
    names = [f"{number:04}" for number in range(2_100)]
    numbers = dict(zip(names, range(len(names), 0, -1), strict=True))
    pairs = [list(each) for each in numbers.items()]
    for kind, contents, expected in [
        ("hash", numbers, pairs),
        ("list", names, names),
        ("unsorted_set", names, names),
        ("sorted_set", numbers, pairs),
    ]:
        write, argument, *_ = KINDS[kind]
        collection = handle(client, kind, f"{key}:{kind}")
        assert await collection("iterate") == []
        await collection(write, **{argument: contents})
        assert await collection("iterate") == expected


async def test_sets_and_ranges_may_exceed_a_request(clients: list[Adapter], raw: Client, key: str) -> None:
    names = [f"{number:05}" for number in range(21_000)]
    large, other = f"test:{{{key}}}:large", f"test:{{{key}}}:other"
    await raw.unsorted_set(other).add("x")
    for part in (names[:10_000], names[10_000:10_500]):
        await asyncio.gather(*(raw.unsorted_set(each).add(*part) for each in (large, other)))
    for client in clients:
        members = handle(client, "unsorted_set", large)
        assert sorted(await members("members")) == names[:10_500]
        assert sorted(await members("union", keys=[other])) == [*names[:10_500], "x"]
        assert sorted(await members("intersection", keys=[other])) == names[:10_500]
        for start in range(0, len(names), 10_000):
            await raw.sorted_set(key).add(dict.fromkeys(names[start : start + 10_000], 1))
        removal = client("sorted_set.remove_ranks", key=key, first=1, count=10_500)
        assert await fields(removal, "removed", "size") == [10_500, 10_500]


async def test_a_collection_is_loaded_once_for_all_languages(clients: list[Adapter], key: str) -> None:
    for (kind, (_, _, contents, _, result)), first in zip(KINDS.items(), cycle(clients)):
        name = f"{key}:{kind}"
        calls = [first(f"{kind}.get_or_load", key=name, ttl_ms=HOUR_MS, tags=[key])]
        load = await first.next_load()
        calls += [each(f"{kind}.get_or_load", key=name) for each in clients]
        await first("loaded", call=load, value=contents)
        assert await asyncio.gather(*calls) == [result] * len(calls)
    assert await clients[0]("invalidate_tag", tag=key) == len(KINDS)


async def test_loading_a_collection(client: Adapter, key: str) -> None:
    for kind, (_, _, contents, _, result) in KINDS.items():
        collection = handle(client, kind, f"{key}:{kind}")
        call = collection("get_or_load")
        await client.finish_load(error="the origin is down")
        with pytest.raises(CallError, match="LOADER_ERROR: the origin is down"):
            await call

        call = collection("get_or_load")
        load = await client.next_load()
        await client("delete", key=f"{key}:{kind}")
        await client("loaded", call=load, value=contents)
        assert (await call, await collection("size")) == (result, 0)

        call = collection("get_or_load", ttl_ms=HOUR_MS)
        await client.finish_load(value=type(contents)())
        assert await call == await collection("get_or_load") == type(result)()

        await client("delete", key=f"{key}:{kind}")
        call = collection("get_or_load")
        await client.finish_load(value=contents)
        assert await call == await collection("get_or_load") == result


async def test_a_loaded_collection_gives_the_same_range_as_a_cached_one(client: Adapter, key: str) -> None:
    # Ties are ordered by UTF-8, which differs from UTF-16 in the last two members.
    scores = {"a": 1, "b": 2, "\uff5e": 2, "\U0001f600": 2}
    for kind, contents, wanted, result in [
        ("list", [1, 2, 3, 4], {"first": -3, "count": 2}, [2, 3]),
        ("sorted_set", scores, {"first": 1, "count": 2, "highest_first": True}, [["\uff5e", 2], ["b", 2]]),
    ]:
        collection = handle(client, kind, f"{key}:{kind}")
        call = collection("get_or_load", **wanted)
        await client.finish_load(value=contents)
        assert await call == await collection("get_or_load", **wanted) == result


async def test_waiting_pops_of_all_languages_get_one_element_each(clients: list[Adapter], key: str) -> None:
    pops = [each("list.pop", key=key, timeout_ms=WAIT_SECONDS * 1_000) for each in clients * 3]
    for number, client in zip(range(len(pops)), cycle(clients)):
        await client("list.push", key=key, elements=[number])
    assert sorted(each["elements"] for each in await asyncio.gather(*pops)) == [[n] for n in range(len(pops))]


async def test_cancelled_pops_lose_nothing(client: Adapter, key: str) -> None:
    jobs, received = handle(client, "list", key), []
    for number in range(20):
        pop = jobs("pop", at_front=True, timeout_ms=WAIT_SECONDS * 1_000)
        push = jobs("push", elements=[number])
        if number % 2:
            await push
        await client("cancel", call=pop.id)
        with suppress(CallError):
            received += (await pop)["elements"]
        await push
    assert received + await jobs("range") == list(range(20))


async def test_an_undecodable_element_does_not_block_a_list(client: Adapter, raw: Client, key: str) -> None:
    jobs = handle(client, "list", key)
    await raw.list(key).push(b"1", b"\xff", b"2", b"3")
    for call in (lambda: jobs("range"), lambda: jobs("pop", count=3, at_front=True)):
        with pytest.raises(CallError, match="UNDECODABLE_VALUE"):
            await call()
    assert await jobs("range") == [1, 2, 3]


async def test_large_elements_are_popped_by_many_callers(client: Adapter, raw: Client, key: str) -> None:
    elements = [str(number) * 300_000 for number in range(8)]
    for element in elements:
        await raw.list(key).push(f'"{element}"'.encode())
    popped = await asyncio.gather(*(client("list.pop", key=key) for _ in elements))
    assert sorted(each["elements"][0] for each in popped) == elements


async def test_collections_follow_the_tenant(
    adapter: Adapter, cluster: LocalCluster, raw: Client, key: str
) -> None:
    async with adapter.opened(cluster.addresses[0], tenants={"shared": ["plan:"]}) as client:
        for kind, (_, _, contents, _, result) in KINDS.items():
            name = f"{key}:{kind}"
            await fill(client, kind, name, tenant="a", tags=[key])
            assert await has_contents(client, kind, name, tenant="a")
            assert await getattr(raw, kind)(Scope("a").key(name)).size() == len(contents)
            for other in ("b", ""):
                assert await client(f"{kind}.size", key=name, tenant=other) == 0
                assert await client(f"{kind}.iterate", key=name, tenant=other) == []
                call = client(f"{kind}.get_or_load", key=name, tenant=other, tags=[key])
                await client.finish_load(value=contents)
                assert await call == result
            assert await client(f"{kind}.size", key=name) == 0
            with pytest.raises(CallError, match="INVALID_ARGUMENT"):
                await fill(client, kind, name)
            await fill(client, kind, f"plan:{name}")
            assert await has_contents(client, kind, f"plan:{name}", tenant="a")
        assert await client("invalidate_tag", tag=key, tenant="b") == len(KINDS)

        await client("set", key=f"{key}:post:a", value="own", tenant="a")
        await raw.set(f"{key}:post:é", b'"of no tenant"')
        feed = handle(client, "sorted_set", f"{key}:sorted_set", tenant="a")
        posts = await feed("entries", prefix=f"{key}:post:", first=0, count=5, highest_first=True)
        assert posts == [["a", "own"], ["é", None]]

        one, two = f"test:{{{key}}}:1", f"test:{{{key}}}:2"
        await client("unsorted_set.add", key=two, members=["x"], tenant="a")
        assert await client("unsorted_set.union", key=one, keys=[two], tenant="a") == ["x"]
        assert await client("unsorted_set.union", key=one, keys=[two], tenant="b") == []

        pop = client("list.pop", key=key, timeout_ms=WAIT_SECONDS * 1_000, tenant="a")
        for tenant in ("b", "a"):
            await client("list.push", key=key, elements=[tenant], tenant=tenant)
        assert (await pop)["elements"] == ["a"]
