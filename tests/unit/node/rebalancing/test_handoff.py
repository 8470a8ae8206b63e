"""The handoff: what new owners get, in which order, and when their answers are missing."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.node.operations import Delete, Get, Set
from cacheservice.node.rebalancing.handoff import HOT_QUARTERS, QUARTERS
from cacheservice.node.rebalancing.plan import ENTRY_BYTES, MAX_BATCH_BYTES
from tests.unit.node.giver import (
    KEYS,
    Giver,
    _small_segments_fixture,  # noqa: F401
    in_virtual_time,
    keys_of,
    new_shard,
    value_of,
)


@in_virtual_time
async def test_a_new_owner_is_given_what_it_owns_and_then_asked_whether_it_has_it() -> None:
    giver = Giver()
    giver.fill()
    view = giver.see(["n1"], warming=["n2"])
    new = giver.owned("n2")
    await giver.complete()
    assert keys_of(giver.others["n2"]) == sorted(new)
    assert sorted(giver.others.given_keys()) == sorted(new)
    assert sorted(giver.others.asked) == sorted(("n2", key) for key in new)
    assert giver.handoff.handed_off == len(new)
    assert giver.others.words == [("n2", view.ring.epoch, 0)]
    assert giver.handoff.left_behind() == 0


@in_virtual_time
async def test_who_may_have_it_already_is_given_what_it_lacks_alone() -> None:
    giver = Giver(holding=KEYS)
    giver.see(["n1"], warming=["n2"])
    new = giver.owned("n2")
    giver.copy("n2", new[::2])
    await giver.complete()
    assert sorted(giver.others.given_keys()) == sorted(new[1::2])
    assert giver.handoff.handed_off == len(new[1::2])
    assert sorted(giver.others.asked) == sorted(("n2", key) for key in new)


@in_virtual_time
async def test_the_later_write_wins_on_both_sides() -> None:
    giver = Giver()
    giver.fill(value=b"first")
    giver.see(["n1"], warming=["n2"])
    older_here, older_there = giver.owned("n2")[:2]
    giver.copy("n2", [older_here, older_there])
    giver.write("n2", older_here, b"later")
    giver.clock.advance(1)
    giver.shard.apply(Set(older_there, b"later"))
    await giver.complete()
    for shard in (giver.shard, giver.others["n2"]):
        assert [value_of(shard, key) for key in (older_here, older_there)] == [b"later", b"later"]


@in_virtual_time
async def test_new_owners_are_told_what_was_removed() -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1"], warming=["n2"])
    held, not_held = giver.owned("n2")[:2]
    giver.copy("n2", [held])
    giver.clock.advance(1)
    for key in (held, not_held):
        giver.shard.apply(Delete(key))
    await giver.complete()
    assert keys_of(giver.others["n2"]) == sorted(set(giver.owned("n2")) - {held, not_held})
    assert giver.others["n2"].tombstones.keys() == [held, not_held]


@in_virtual_time
async def test_the_hottest_go_first() -> None:
    giver = Giver()
    giver.fill(value=bytes(MAX_BATCH_BYTES // 10))
    used = KEYS[::5]
    for key in used:
        giver.shard.apply(Get(key))
    giver.see(["n1"], warming=["n2"])
    await giver.complete()
    worth = [*reversed(used), *reversed([key for key in KEYS if key not in used])]
    new = set(giver.owned("n2"))
    hot = [key for key in worth[: len(KEYS) * HOT_QUARTERS // QUARTERS] if key in new]
    assert giver.others.given_keys() == [key for key in worth if key in new]
    assert giver.others.given_keys(if_room=False) == hot
    assert 1 < max(len(keys) for _, keys, _ in giver.others.given) <= 10


@in_virtual_time
async def test_only_the_hottest_drive_others_out_of_a_full_store() -> None:
    giver = Giver()
    giver.fill(value=bytes(1_000))
    giver.see(["n1"], warming=["n2"])
    new = giver.owned("n2")
    full = giver.others.shards["n2"] = new_shard("n2", giver.clock, 100_000)
    for number in range(200):
        full.apply(Set(f"other{number}", bytes(1_000)))
    evicted = full.store.parts[""].stats.evictions
    await giver.complete()
    taken = [key for key in new if key in set(full.store)]
    hottest = giver.others.given_keys(if_room=False)
    assert 0 < len(hottest) < len(new) * 2 // 3
    assert taken == sorted(set(hottest) & set(full.store), key=new.index)
    assert len(taken) >= min(len(hottest), 50)
    assert 0 < full.store.parts[""].stats.evictions - evicted <= len(hottest) + 20
    assert giver.others.given_keys(if_room=True)
    assert giver.handoff.handed_off == len(hottest)


@pytest.mark.usefixtures("_small_segments")
@in_virtual_time
async def test_with_a_peer_that_gives_no_answer_it_goes_on_where_it_was() -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1"], warming=["n2"])
    new = giver.owned("n2")
    others = giver.others
    while len(others.asked) < len(new) * 0.6:
        await asyncio.sleep(0.0001)
    others.down.add("n2")
    behind = giver.handoff.left_behind()
    assert 0 < behind < len(KEYS)
    await asyncio.sleep(5)
    assert (others.words, giver.handoff.is_complete) == ([], False)
    assert giver.handoff.left_behind() == pytest.approx(behind, abs=64)
    others.down.clear()
    await giver.complete(1)
    assert keys_of(others["n2"]) == sorted(new)
    assert {key for _, key in others.asked} == set(new)
    assert len(others.asked) <= len(new) + 64
    assert len(others.given_keys()) == len(new)


@in_virtual_time
async def test_who_gave_no_answer_at_first_gets_everything_in_the_end() -> None:
    giver = Giver()
    giver.fill()
    giver.others.down.add("n2")
    giver.see(["n1"], warming=["n2", "n3"])
    await asyncio.sleep(5)
    assert keys_of(giver.others["n3"]) == sorted(giver.owned("n3"))
    assert keys_of(giver.others["n2"]) == []
    giver.others.down.clear()
    await giver.complete(1)
    assert keys_of(giver.others["n2"]) == sorted(giver.owned("n2"))


@in_virtual_time
async def test_a_word_that_was_not_heard_is_given_again() -> None:
    giver = Giver()
    view = giver.see(["n1"], warming=["n2", "n3"])
    giver.others.down.add("n3")
    await asyncio.sleep(5)
    assert giver.others.words == [("n2", view.ring.epoch, 0)]
    giver.others.down.clear()
    await giver.complete(1)
    assert giver.others.words == [("n2", view.ring.epoch, 0), ("n3", view.ring.epoch, 0)]


@pytest.mark.usefixtures("_small_segments")
@pytest.mark.parametrize("at", [1, 5, 10])
@in_virtual_time
async def test_when_the_view_changes_meanwhile_all_end_with_what_they_own(at: int) -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1"], warming=["n2"])

    def another_comes() -> None:
        if len(giver.others.given) == at:
            giver.see(["n1"], warming=["n2", "n3"])

    giver.others.on_given = another_comes
    await giver.complete()
    final = giver.view.ring.epoch
    assert giver.others.words == [("n2", final, 0), ("n3", final, 0)]
    for name in ("n2", "n3"):
        assert set(giver.owned(name)) <= set(keys_of(giver.others[name]))
        given = giver.others.given_keys(name)
        assert len(given) == len(set(given)), "what was there already was given again"


@in_virtual_time
async def test_a_word_that_is_overtaken_by_another_view_does_not_count_for_that() -> None:
    giver = Giver()
    giver.see(["n1"], warming=["n2", "n3"])

    def another_comes() -> None:
        if len(giver.others.words) == 1:
            giver.see(["n1"], warming=["n2", "n3", "n4"])

    giver.others.on_word = another_comes
    await giver.complete()
    final = giver.view.ring.epoch
    assert giver.others.words[1:] == [(name, final, 0) for name in ("n2", "n3", "n4")]


@in_virtual_time
async def test_who_comes_to_own_keys_again_takes_what_was_written_meanwhile() -> None:
    giver = Giver(count=2)
    giver.see(["n1", "n2"])
    giver.fill()
    giver.copy("n2", KEYS)
    await giver.complete()
    giver.see(["n2", "n3"], leaving=["n1"])
    await giver.complete()
    giver.write("n2", KEYS[0], b"later")
    giver.see(["n1", "n2"])
    await giver.complete()
    assert value_of(giver.shard, KEYS[0]) == b"later"


@in_virtual_time
async def test_who_is_back_gets_what_it_missed_though_the_ring_is_the_same() -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1", "n2"])
    await giver.complete()
    missed = giver.owned("n2")[0]
    giver.clock.advance(1)
    giver.shard.apply(Set(missed, b"later"))
    giver.others.given.clear()
    view = giver.see(["n1", "n2"], again=["n2"])
    assert not giver.handoff.is_complete
    await giver.complete()
    assert giver.others.given_keys() == [missed]
    assert giver.others.words[-1] == ("n2", view.ring.epoch, 1)


@in_virtual_time
async def test_the_primary_of_before_begins_and_the_others_only_make_sure() -> None:
    giver = Giver(count=2)
    giver.see(["n1", "n2"])
    giver.fill()
    await giver.complete()
    giver.others.asked.clear()
    giver.others.given.clear()
    before = giver.view.ring
    giver.see(["n1", "n2"], warming=["n3"])
    await giver.complete()
    new = giver.owned("n3")
    first = [key for key in new if before.owners(key, 1) == ("n1",)]
    given = giver.others.given_keys()
    assert sorted(given[: len(first)]) == sorted(first)
    assert sorted(given) == sorted(new)
    assert sorted(giver.others.asked) == sorted(("n3", key) for key in new)
    assert keys_of(giver.others["n3"]) == sorted(new)


@in_virtual_time
async def test_when_an_owner_was_not_told_of_something_everything_is_compared_anew() -> None:
    giver = Giver(count=2)
    giver.see(["n1", "n2"])
    await giver.complete()
    giver.fill()
    giver.copy("n2", KEYS[1:])
    giver.see(["n1", "n2"])
    await asyncio.sleep(5)
    assert not giver.others["n2"].knows(KEYS[0])
    giver.handoff.start_over()
    await asyncio.sleep(5)
    assert keys_of(giver.others["n2"]) == sorted(KEYS)
    assert giver.others.given_keys() == KEYS[:1]


@pytest.mark.parametrize("room", [{"n2": 0.3, "n3": 0.3}, {"n2": 0.3, "n3": 2}])
@in_virtual_time
async def test_what_no_other_node_has_room_for_is_counted(room: dict[str, float]) -> None:
    """And not what one of two owners has."""
    giver = Giver(count=2)
    giver.fill(value=bytes(1_000))
    whole = sum(part.bytes for part in giver.shard.store.parts.values())
    for node_id, share in room.items():
        giver.others.shards[node_id] = new_shard(node_id, giver.clock, int(whole * share))
    giver.see(room, leaving=["n1"])
    await giver.complete()
    there = {key for node_id in room for key in keys_of(giver.others[node_id])}
    assert giver.handoff.refused == len(KEYS) - len(there)
    assert (giver.handoff.refused > 0) == (max(room.values()) < 1)


@in_virtual_time
async def test_it_keeps_to_its_rate() -> None:
    giver = Giver(bytes_per_second=100_000)
    giver.fill(value=bytes(5_000))
    giver.see(["n2"], leaving=["n1"])
    started = asyncio.get_running_loop().time()
    await giver.complete(600)
    took = asyncio.get_running_loop().time() - started
    given = sum(ENTRY_BYTES + len(key) + 5_000 for key in KEYS)
    assert given - 2 * MAX_BATCH_BYTES < took * 100_000 < 1.1 * given


@in_virtual_time
async def test_with_nothing_to_give_a_node_gives_its_word_at_once() -> None:
    giver = Giver()
    view = giver.see(["n1"], warming=["n2"])
    await giver.complete(0.1)
    assert (giver.others.asked, giver.others.words) == ([], [("n2", view.ring.epoch, 0)])
