from __future__ import annotations

from collections.abc import Sequence

import pytest

from cacheservice.node.cluster.ownership import Warmup
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.rebalancing import ownership as settling_module
from cacheservice.ring import Ring, RingMember

KEYS = list(map(str, range(100)))


def view(*names: str, leaving: Sequence[str] = (), stay: int = 1, absences: int = 0) -> ClusterView:
    """With that stay, and so many absences, of n1."""
    ring = Ring([RingMember(name) for name in names], 16, 1)
    membership_generations = dict.fromkeys((*names, *leaving), 1)
    return ClusterView(
        ring,
        membership_generations={**membership_generations, "n1": stay},
        absences={**dict.fromkeys(membership_generations, 0), "n1": absences},
    )


def owned(*names: str) -> set[str]:
    ring = view(*names).ring
    return {key for key in KEYS if "n1" in ring.owners(key, 1)}


def sure_of(warmup: Warmup) -> set[str]:
    return set(filter(warmup.was_owner, KEYS))


def settle(warmup: Warmup, seen: ClusterView) -> None:
    for other in seen.others("n1"):
        warmup.handed_over(other, seen.ring.epoch, seen.absences["n1"])
    assert warmup.is_complete


def test_a_node_alone_has_everything() -> None:
    warmup = Warmup("n1", view("n1"))
    assert warmup.is_complete
    assert sure_of(warmup) == set(KEYS)


def test_a_node_is_settled_once_all_others_have_given_their_word() -> None:
    seen = view("n1", "n2", leaving=["n3"])
    warmup = Warmup("n1", seen)
    assert not warmup.is_complete
    warmup.handed_over("n2", seen.ring.epoch, 0)
    assert not warmup.is_complete
    warmup.handed_over("n3", seen.ring.epoch, 0)
    assert warmup.is_complete


def test_whoever_goes_is_waited_for_no_longer() -> None:
    seen = view("n1", "n2", leaving=["n3"])
    warmup = Warmup("n1", seen)
    warmup.handed_over("n2", seen.ring.epoch, 0)
    warmup.view_changed(view("n1", "n2"))
    assert warmup.is_complete


def test_the_word_for_another_ring_does_not_count() -> None:
    warmup = Warmup("n1", view("n1", "n2"))
    warmup.handed_over("n2", view("n1", "n2", "n3").ring.epoch, 0)
    assert not warmup.is_complete


def test_a_word_may_come_before_its_ring() -> None:
    warmup = Warmup("n1", view("n1"))
    seen = view("n1", "n2")
    warmup.handed_over("n2", seen.ring.epoch, 0)
    warmup.view_changed(seen)
    assert warmup.is_complete


def test_another_ring_needs_another_word() -> None:
    warmup = Warmup("n1", view("n1", "n2"))
    settle(warmup, view("n1", "n2"))
    warmup.view_changed(view("n1", "n2", "n3"))
    assert not warmup.is_complete


def test_a_word_from_before_an_absence_does_not_count() -> None:
    seen = view("n1", "n2")
    warmup = Warmup("n1", seen)
    settle(warmup, seen)
    back = view("n1", "n2", stay=2, absences=1)
    warmup.view_changed(back)
    assert not warmup.is_complete
    warmup.handed_over("n2", back.ring.epoch, 0)
    assert not warmup.is_complete
    warmup.handed_over("n2", back.ring.epoch, 1)
    assert warmup.is_complete


def test_what_a_new_node_knows_it_knows_of_today() -> None:
    warmup = Warmup("n1", view("n1", "n2"))
    assert sure_of(warmup) == owned("n1", "n2")


def test_until_it_has_settled_a_node_is_sure_of_what_it_owned_all_the_time() -> None:
    warmup = Warmup("n1", view("n1", "n2"))
    settle(warmup, view("n1", "n2"))
    fewer = view("n1", "n2", "n3")
    warmup.view_changed(fewer)
    assert sure_of(warmup) & owned("n1", "n2", "n3") == owned("n1", "n2", "n3")
    settle(warmup, fewer)
    assert sure_of(warmup) == owned("n1", "n2", "n3")
    warmup.view_changed(view("n1", "n2"))
    assert sure_of(warmup) & owned("n1", "n2") == owned("n1", "n2", "n3")


def test_a_node_is_not_sure_of_what_it_did_not_own_in_between() -> None:
    """Somebody else wrote those keys then, and may have died with that."""
    warmup = Warmup("n1", view("n1", "n2"))
    settle(warmup, view("n1", "n2"))
    warmup.view_changed(view("n1", "n2", "n3"))
    warmup.view_changed(view("n1", "n4"))
    assert sure_of(warmup) & owned("n1", "n4") == owned("n1", "n2", "n3") & owned("n1", "n4")
    settle(warmup, view("n1", "n4"))
    assert sure_of(warmup) == owned("n1", "n4")


def test_after_too_many_rings_a_node_is_sure_of_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settling_module, "MAX_RINGS", 2)
    warmup = Warmup("n1", view("n1", "n2"))
    warmup.view_changed(view("n1", "n2", "n3"))
    assert sure_of(warmup)
    for names in (["n1", "n2"], ["n1", "n2", "n3"]):
        warmup.view_changed(view(*names))
        assert not sure_of(warmup)
    settle(warmup, view("n1", "n2", "n3"))
    assert sure_of(warmup) == owned("n1", "n2", "n3")


def test_after_an_absence_a_node_is_sure_of_nothing_until_it_has_settled() -> None:
    warmup = Warmup("n1", view("n1", "n2"))
    settle(warmup, view("n1", "n2"))
    back = view("n1", "n2", stay=2, absences=1)
    warmup.view_changed(back)
    assert sure_of(warmup) == set()
    settle(warmup, back)
    assert sure_of(warmup) == owned("n1", "n2")


def test_of_too_many_who_gave_their_word_the_first_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settling_module, "MAX_HANDOFF_RECORDS", 2)
    seen = view("n1", "n2", "n3")
    warmup = Warmup("n1", view("n1"))
    for name in ("n2", "n3", "n2", "unknown"):
        warmup.handed_over(name, seen.ring.epoch, 0)
    warmup.view_changed(seen)
    assert not warmup.is_complete
    warmup.handed_over("n3", seen.ring.epoch, 0)
    assert not warmup.is_complete
    warmup.handed_over("n2", seen.ring.epoch, 0)
    assert warmup.is_complete


def test_a_new_node_verifies_entries_from_nodes_that_may_have_missed_writes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen = view("n1", "n2")
    warmup = Warmup("n1", seen)
    mine = sorted(owned("n1", "n2"))
    warmup.mark_unverified(mine[:2])
    assert sure_of(warmup) == set(mine[2:])
    assert warmup.had_latest(mine[2:])
    assert not warmup.had_latest(mine[1:])
    monkeypatch.setattr(settling_module, "MAX_UNVERIFIED_KEYS", 2)
    warmup.mark_unverified(mine[2:3])
    assert not sure_of(warmup)
    settle(warmup, seen)
    assert sure_of(warmup) == set(mine)
    warmup.mark_unverified(mine)
    assert sure_of(warmup) == set(mine)


def test_a_node_had_the_latest_of_what_it_owned_until_the_ring_changed() -> None:
    """Not of what it owned again for a moment: writes may have gone past it in between."""
    warmup = Warmup("n1", view("n1", "n2"))
    settle(warmup, view("n1", "n2"))
    before = owned("n1", "n2")
    more = view("n1", "n2", "n3")
    warmup.view_changed(more)
    assert {key for key in KEYS if warmup.had_latest([key])} == before
    warmup.handed_over("n2", more.ring.epoch, 0)
    warmup.view_changed(view("n1", "n2"))
    assert {key for key in KEYS if warmup.had_latest([key])} == before & owned("n1", "n2", "n3")
    warmup.view_changed(view("n1"))
    warmup.view_changed(view("n1", "n2"))
    assert warmup.had_latest(KEYS)
