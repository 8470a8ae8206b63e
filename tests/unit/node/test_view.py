"""What the members' states and phases mean for who owns what."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.membership import Member, Phase, State
from cacheservice.node.cluster.peers import ViewBuilder
from cacheservice.ring import Ring, RingMember

IN_RING = {Phase.WARMING, Phase.SERVING}
ESTABLISHED = {Phase.SERVING, Phase.LEAVING}


def member(node_id: str, phase: Phase = Phase.SERVING, state: State = State.ALIVE) -> Member:
    return Member(node_id, f"{node_id}:7700", state, phase, epoch=1)


def ids(ring: Ring) -> set[str]:
    return {each.node_id for each in ring.members}


@pytest.fixture
def builder() -> ViewBuilder:
    return ViewBuilder(16)


@pytest.mark.parametrize("state", State)
@pytest.mark.parametrize("phase", Phase)
def test_what_a_member_is_in_each_state_and_phase(builder: ViewBuilder, state: State, phase: Phase) -> None:
    view = builder.view_of([member("n1"), member("n2", phase, state)])
    is_there = state in (State.ALIVE, State.SUSPECT)
    owns, owned = is_there and phase in IN_RING, is_there and phase in ESTABLISHED
    assert ("n2" in ids(view.ring)) == owns
    assert view.membership_generations.keys() == ({"n1", "n2"} if owns or owned else {"n1"})
    assert view.dead == ({"n2"} if state is State.DEAD else set())


def test_zones_weights_and_hosts_are_those_of_the_members(builder: ViewBuilder) -> None:
    heavy = replace(member("n1"), zone="z", weight=3, failure_domain="h")
    assert builder.view_of([heavy]).ring.members == (RingMember("n1", "z", 3, "h", 16, 2),)


def test_each_member_has_its_own_virtual_nodes_and_the_highest_replication_factor_holds(
    builder: ViewBuilder,
) -> None:
    """Whoever announces none has those of this node."""
    new = replace(member("n2"), virtual_nodes=64, replication_factor=3)
    ring = builder.view_of([member("n1"), new]).ring
    assert ring.members == (RingMember("n1", "", 1, "", 16, 2), RingMember("n2", "", 1, "", 64, 3))
    assert ring.replication_factor == 3


def test_a_replication_factor_holds_from_the_first_who_enters_with_it_to_the_last_who_leaves(
    builder: ViewBuilder,
) -> None:
    old, three = member("n1"), {"virtual_nodes": 16, "replication_factor": 3}
    factors: list[int] = []
    for phase in Phase:
        new = replace(member("n2", phase), **three)  # type: ignore[arg-type]
        view = builder.view_of([old, new])
        factors.append(view.ring.replication_factor)
    assert factors == [2, 3, 3, 2]


def test_an_unchanged_ring_is_not_computed_again(builder: ViewBuilder) -> None:
    first = builder.view_of([member("n1"), member("n2"), member("n3", Phase.WARMING)])
    again = builder.view_of(
        [
            replace(member("n1"), incarnation=7),
            member("n2", state=State.SUSPECT),
            member("n3", Phase.WARMING),
            member("n4", Phase.JOINING),
        ]
    )
    assert again.ring is first.ring is builder.ring


@pytest.mark.parametrize("changed", [{"epoch": 2}, {"absences": 1}])
def test_who_may_have_missed_something_has_another_stay(
    builder: ViewBuilder, changed: dict[str, int]
) -> None:
    first = builder.view_of([member("n1"), member("n2")])
    second = builder.view_of([member("n1"), replace(member("n2"), **changed)])  # type: ignore[arg-type]
    assert second.membership_generations["n1"] == first.membership_generations["n1"]
    assert second.membership_generations["n2"] not in first.membership_generations.values()
    assert second.ring is first.ring


@pytest.mark.parametrize("gone", [State.DEAD, State.LEFT, None])
def test_who_was_gone_has_another_stay(builder: ViewBuilder, gone: State | None) -> None:
    first = builder.view_of([member("n1"), member("n2")])
    builder.view_of([member("n1"), *([member("n2", state=gone)] if gone else [])])
    second = builder.view_of([member("n1"), member("n2")])
    assert second.ring.epoch == first.ring.epoch
    assert second.membership_generations["n2"] not in first.membership_generations.values()


NAMES = ("n1", "n2", "n3")
SIGHTS = st.builds(
    Member,
    st.just(""),
    st.just(""),
    state=st.sampled_from(State),
    phase=st.sampled_from(Phase),
    epoch=st.integers(1, 2),
    absences=st.integers(0, 1),
)


@given(st.lists(st.lists(st.one_of(st.none(), SIGHTS), min_size=3, max_size=3), max_size=12))
def test_stays_beside_a_model(steps: list[list[Member | None]]) -> None:
    """A stay ends when the node is not seen with keys, or has started anew, or was away by its own account;
    no number comes twice."""
    builder = ViewBuilder(1)
    known: dict[str, tuple[tuple[int, int], int]] = {}
    used: set[tuple[str, int]] = set()
    for step in steps:
        seen = [replace(sight, node_id=name) for name, sight in zip(NAMES, step, strict=True) if sight]
        view = builder.view_of(seen)
        now: dict[str, tuple[tuple[int, int], int]] = {}
        for each in seen:
            if not each.is_reachable or each.phase is Phase.JOINING:
                continue
            sign, stay = (each.epoch, each.absences), view.membership_generations[each.node_id]
            if each.node_id in known and known[each.node_id][0] == sign:
                assert stay == known[each.node_id][1]
            else:
                assert (each.node_id, stay) not in used
                used.add((each.node_id, stay))
            now[each.node_id] = sign, stay
        assert view.membership_generations.keys() == now.keys()
        known = now
