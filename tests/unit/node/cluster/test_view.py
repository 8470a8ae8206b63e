"""What the members' states and phases mean for who owns what."""

from dataclasses import replace

import pytest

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
def test_state_and_phase_decide_whether_a_member_is_owner_active_or_dead(
    builder: ViewBuilder, state: State, phase: Phase
) -> None:
    view = builder.view_of([member("n1"), member("n2", phase, state)])
    is_there = state in (State.ALIVE, State.SUSPECT)
    owns, owned = is_there and phase in IN_RING, is_there and phase in ESTABLISHED
    assert ("n2" in ids(view.ring)) == owns
    assert view.active == ({"n1", "n2"} if owns or owned else {"n1"})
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
