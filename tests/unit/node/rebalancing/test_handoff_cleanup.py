"""What a node drops after a handoff, because others own and have it, and what it keeps."""

from __future__ import annotations

import asyncio

import pytest

from tests.unit.node.giver import (
    KEYS,
    Giver,
    _small_segments_fixture,  # noqa: F401
    in_virtual_time,
    keys_of,
    value_of,
)


@in_virtual_time
async def test_it_drops_unowned_entries_once_nobody_is_coming() -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1"], warming=["n2"])
    giver.settle()
    await giver.complete()
    await asyncio.sleep(5)
    assert len(giver.shard.store) == len(KEYS)
    giver.see(["n1", "n2"])
    await asyncio.sleep(5)
    assert keys_of(giver.shard) == sorted(giver.owned("n1"))
    assert giver.handoff.dropped_unowned == len(giver.owned("n2"))
    assert giver.shard.tombstones.keys() == []


@in_virtual_time
async def test_it_drops_unowned_entries_after_settling_if_their_owners_have_them() -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1", "n2"])
    await giver.complete()
    await asyncio.sleep(5)
    assert len(giver.shard.store) == len(KEYS)
    new = giver.owned("n2")
    giver.others["n2"].store.delete(new[0])
    giver.write("n2", new[1], b"later")
    giver.settle()
    await asyncio.sleep(5)
    assert value_of(giver.others["n2"], new[1]) == b"later"
    assert keys_of(giver.shard) == sorted(giver.owned("n1"))
    assert keys_of(giver.others["n2"]) == sorted(new)


@pytest.mark.parametrize("trouble", [{"leaving": ["n3"]}, {"suspects": ["n2"]}])
@in_virtual_time
async def test_it_does_not_drop_unowned_entries_while_somebody_leaves_or_is_suspected(
    trouble: dict[str, list[str]],
) -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1", "n2"], **trouble)
    giver.settle()
    await giver.complete()
    await asyncio.sleep(5)
    assert len(giver.shard.store) == len(KEYS)
    giver.see(["n1", "n2"])
    await asyncio.sleep(5)
    assert keys_of(giver.shard) == sorted(giver.owned("n1"))


@in_virtual_time
async def test_it_does_not_drop_unowned_entries_when_somebody_comes_meanwhile() -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1", "n2"])
    await giver.complete()
    asked = len(giver.others.asked)

    def another_comes() -> None:
        if len(giver.others.asked) > asked:
            giver.others.on_asked = lambda: None
            giver.see(["n1", "n2"], warming=["n3"])

    giver.others.on_asked = another_comes
    giver.settle()
    await asyncio.sleep(5)
    assert giver.view.before is not None
    assert len(giver.shard.store) == len(KEYS)


@in_virtual_time
async def test_a_node_that_has_left_keeps_what_it_has() -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n2", "n3"])
    giver.settle()
    await giver.complete()
    await asyncio.sleep(5)
    assert len(giver.shard.store) == len(KEYS)


@in_virtual_time
async def test_it_does_not_drop_entries_whose_owner_does_not_respond() -> None:
    giver = Giver()
    giver.fill()
    giver.see(["n1", "n2"])
    await giver.complete()
    giver.others.down.add("n2")
    giver.settle()
    await asyncio.sleep(5)
    assert len(giver.shard.store) == len(KEYS)
    giver.others.down.clear()
    await asyncio.sleep(5)
    assert keys_of(giver.shard) == sorted(giver.owned("n1"))


@in_virtual_time
async def test_it_drops_unowned_entries_that_come_later() -> None:
    giver = Giver()
    giver.see(["n1", "n2"])
    giver.settle()
    await asyncio.sleep(5)
    [stray, *_] = giver.owned("n2")
    giver.fill([stray])
    await asyncio.sleep(5)
    assert keys_of(giver.shard) == [stray]
    giver.handoff.unowned_entry_stored()
    await asyncio.sleep(5)
    assert (keys_of(giver.shard), keys_of(giver.others["n2"])) == ([], [stray])


@in_virtual_time
async def test_a_change_of_the_ring_does_not_wait_for_the_next_search() -> None:
    giver = Giver()
    giver.see(["n1", "n2"])
    giver.settle()
    await giver.complete()
    await asyncio.sleep(0.1)
    giver.see(["n1", "n2"], warming=["n3"])
    await giver.complete(0.1)


@in_virtual_time
async def test_a_node_that_leaves_hands_over_everything_and_keeps_it() -> None:
    giver = Giver()
    giver.see(["n1", "n2"])
    giver.fill()
    giver.settle()
    giver.see(["n2"], leaving=["n1"])
    await giver.complete()
    await asyncio.sleep(5)
    assert keys_of(giver.others["n2"]) == keys_of(giver.shard) == sorted(KEYS)


@pytest.mark.usefixtures("_small_segments")
@in_virtual_time
async def test_what_is_left_behind_is_counted() -> None:
    giver = Giver(bytes_per_second=20_000)
    giver.fill()
    giver.see(["n2"], leaving=["n1"])
    left = [giver.handoff.left_behind()]
    while not giver.handoff.is_complete:
        await asyncio.sleep(0.1)
        left.append(giver.handoff.left_behind())
    assert (left[0], left[-1]) == (len(KEYS), 0)
    assert left == sorted(left, reverse=True)
    assert len(set(left)) > 10


@pytest.mark.usefixtures("_small_segments")
@in_virtual_time
async def test_what_is_left_behind_is_counted_once_though_the_view_changed_twice() -> None:
    giver = Giver(bytes_per_second=20_000)
    giver.fill()
    for names in (["n2"], ["n2", "n3"], ["n2", "n3", "n4"]):
        giver.see(names, leaving=["n1"])
        assert giver.handoff.left_behind() == len(KEYS)
        while giver.handoff.left_behind() > 0.8 * len(KEYS) - 100 * len(names):
            assert giver.handoff.left_behind() <= len(KEYS)
            await asyncio.sleep(0.1)
