"""The state machine by itself: each event, and what comes of it."""

from dataclasses import replace
from itertools import pairwise
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import ClusterIdMismatch, NodeIdMismatch
from cacheservice.membership import Member, Membership, MembershipConfig, Phase, State
from cacheservice.membership.core import SYNC_FANOUT
from cacheservice.membership.messages import (
    Ack,
    Leave,
    MemberChanged,
    Message,
    NameTaken,
    PeerDiffers,
    Ping,
    Received,
    Rumour,
    SeedsResolved,
    Send,
    Serve,
    Sync,
    Timer,
)
from tests.unit.membership.harness import CONFIG, Harness, begin_probe, refutable_ms, sent

MEMBERS = st.builds(
    Member,
    node_id=st.just("x"),
    address=st.sampled_from(["h:1", "h:2"]),
    state=st.sampled_from(State),
    phase=st.sampled_from(Phase),
    zone=st.sampled_from(["", "z"]),
    failure_domain=st.sampled_from(["", "h"]),
    epoch=st.integers(0, 2),
    incarnation=st.integers(0, 2),
    candidate_since=st.integers(0, 2),
)


def later(one: Member, other: Member) -> Member:
    return one if one.supersedes(other) else other


@given(MEMBERS, MEMBERS, MEMBERS)
def test_taking_the_later_news_is_commutative_associative_and_idempotent(
    a: Member, b: Member, c: Member
) -> None:
    assert later(a, b) == later(b, a)
    assert later(later(a, b), c) == later(a, later(b, c))
    assert later(a, a) == a


def test_member_records_rank_by_epoch_incarnation_and_state() -> None:
    alive = Member("x", "h:1", epoch=1, incarnation=1)
    suspect, dead, left = (alive.with_state(state) for state in (State.SUSPECT, State.DEAD, State.LEFT))
    refuted = replace(alive, incarnation=2)
    restarted = replace(alive, epoch=2, incarnation=0, address="h:2")
    ranking = [alive, suspect, dead, left, refuted, restarted]
    for lower, higher in pairwise(ranking):
        assert higher.supersedes(lower)
        assert not lower.supersedes(higher)


def test_seeds_are_asked_until_one_answers() -> None:
    harness = Harness()
    outputs = harness.core.handle(SeedsResolved(("s1:1", "s2:1")), harness.now)
    assert {send.address for send in sent(outputs, Sync)} == {"s1:1", "s2:1"}
    asked_again = sent(harness.tick_until(5 * CONFIG.join_interval_ms), Sync)
    assert len(asked_again) >= 2 * 2
    assert not harness.core.has_joined
    harness.hear("s1", Sync((Member("s2", "s2:1", epoch=1),), reply_wanted=False))
    assert harness.core.has_joined
    assert [member.node_id for member in harness.core.members] == ["me", "s1", "s2"]
    assert len(sent(harness.tick_until(5_000), Sync)) <= 1


def test_seeds_are_asked_until_one_answers_that_is_not_on_this_host() -> None:
    harness = Harness(failure_domain="h")
    harness.core.handle(SeedsResolved(("s1:1", "beside:1")), harness.now)
    harness.hear("beside", phase=Phase.JOINING, failure_domain="h")
    assert (harness.core.has_joined, harness.core.has_joined_others) == (True, False)
    harness.hear("beside", failure_domain="h", incarnation=1)
    assert harness.core.has_joined_others, "it owns keys, and so has waited for others long enough"
    asked_again = sent(harness.tick_until(5 * CONFIG.join_interval_ms), Sync)
    assert {send.address for send in asked_again} == {"s1:1"}
    assert len(asked_again) >= 2
    harness.hear("s1")
    assert len(sent(harness.tick_until(5_000), Sync)) <= 1


@pytest.mark.parametrize("host", ["", "h"])
def test_seeds_that_do_not_answer_are_asked_ever_more_rarely(host: str) -> None:
    harness = Harness(failure_domain=host)
    if host:
        harness.hear("beside", failure_domain=host)
    harness.core.handle(SeedsResolved(("s1:1",)), harness.now)
    first = [send for send in sent(harness.tick_until(60_000), Sync) if send.address == "s1:1"]
    assert 5 <= len(first) <= 40
    later = [send for send in sent(harness.tick_until(600_000), Sync) if send.address == "s1:1"]
    assert 600_000 // 2 <= len(later) * CONFIG.seed_interval_ms <= 600_000 * 2
    # New addresses are a new hope.
    harness.core.handle(SeedsResolved(("s2:1",)), harness.now)
    assert len(sent(harness.tick_until(5 * CONFIG.join_interval_ms), Sync)) >= 2


def test_a_restart_under_the_same_name_takes_the_new_address_at_once() -> None:
    harness = Harness("a")
    outputs = harness.hear("a", None, epoch=2, address="elsewhere:1")
    [change] = [output for output in outputs if isinstance(output, MemberChanged)]
    assert (change.member.address, change.reason) == ("elsewhere:1", "restarted")


def test_a_restart_with_a_clock_behind_outdoes_its_former_life() -> None:
    harness = Harness("a", phase=Phase.JOINING)
    former = replace(harness.core.local, epoch=9, incarnation=4, state=State.DEAD, address="former:1")
    harness.silent = {"me"}
    harness.hear("a", None, former)
    harness.tick_until(2 * CONFIG.probe_timeout_ms)
    assert harness.core.local.epoch == 10
    assert harness.core.local.address == "me:1"


def test_leaving_is_told_to_everybody_and_is_no_death() -> None:
    harness = Harness("a", "b")
    outputs = harness.core.handle(Leave(final=False), harness.now)
    told = [output for output in outputs if isinstance(output, Send)]
    assert {send.to_node for send in told} == {"a", "b"}
    assert harness.core.local.label == "leaving"
    assert harness.core.local.is_established
    assert not harness.core.local.is_in_ring
    assert not harness.core.is_announced
    for send in told:
        assert isinstance(send.message.body, Ping)
        harness.hear(send.to_node, Ack(send.message.body.sequence))
    assert harness.core.is_announced
    harness.core.handle(Leave(final=True), harness.now)
    assert harness.state("me") is State.LEFT
    harness.hear("a", None, harness.core.local.with_state(State.DEAD))
    assert harness.state("me") is State.LEFT


def test_another_cluster_is_refused_and_changes_nothing() -> None:
    harness = Harness()
    stranger = Received("other", Member("s", "s:1"), "me", Message())
    with pytest.raises(ClusterIdMismatch):
        harness.core.handle(stranger, harness.now)
    with pytest.raises(NodeIdMismatch):
        harness.core.handle(Received("test", Member("s", "s:1"), "you", Message()), harness.now)
    assert [member.node_id for member in harness.core.members] == ["me"]


def test_a_member_that_left_is_not_revived_by_old_rumours_in_any_order() -> None:
    left = Member("a", "a:1", State.LEFT, epoch=1, incarnation=2)
    old = Member("a", "a:1", epoch=1)
    for news in ([left, old], [old, left]):
        harness = Harness("b")
        for item in news:
            harness.hear("b", None, item)
        assert harness.state("a") is State.LEFT


def test_members_that_left_before_the_join_cause_no_events() -> None:
    harness = Harness("b")
    gone = [Member("c", "c:1", State.LEFT), Member("d", "d:1", State.DEAD)]
    assert not any(isinstance(output, MemberChanged) for output in harness.hear("b", None, *gone))
    assert harness.state("d") is State.DEAD


def test_timers_advance_for_a_member_that_is_always_late() -> None:
    harness = Harness("a", "b", "c")
    harness.silent = {"a"}
    end = harness.now + 120_000
    while harness.now < end:
        harness.now = harness.core.next_timer() + CONFIG.lag_ms + 100
        for output in harness.core.handle(Timer(), harness.now):
            if isinstance(output, Send) and output.to_node not in harness.silent:
                harness.answer(output)
    assert harness.state("a") is State.DEAD
    assert harness.state("b") is State.ALIVE


def test_views_are_exchanged_even_when_there_is_always_news() -> None:
    harness = Harness("a", "b")
    harness.agrees = False
    syncs = 0
    for incarnation in range(60):
        outputs = harness.tick_until(900)
        outputs += harness.hear("a", None, incarnation=incarnation)
        syncs += len(sent(outputs, Sync))
    assert syncs >= 4


def test_views_are_exchanged_now_and_then_in_any_case() -> None:
    harness = Harness("a", "b")
    outputs = harness.tick_until(3 * CONFIG.sync_interval_ms)
    assert len(sent(outputs, Sync)) >= 2


def test_evidence_from_before_a_restart_does_not_count_against_a_member() -> None:
    harness = Harness("a", "b", "c", "d")
    harness.silent = {"a"}
    begin_probe(harness, "a")
    harness.tick_until(CONFIG.probe_timeout_ms - 1)
    harness.hear("a", None, epoch=2, address="new:1")
    harness.tick_until(CONFIG.nack_timeout_ms)
    assert harness.state("a") is State.ALIVE


def test_a_member_that_was_only_joining_leaves_without_having_been_in_the_ring() -> None:
    harness = Harness("a", phase=Phase.JOINING)
    outputs = harness.core.handle(Leave(final=False), harness.now)
    assert harness.core.local.state is State.LEFT
    assert not any(
        rumour.member.is_in_ring
        for send in sent(outputs, Ping)
        for rumour in send.message.rumours
        if rumour.member.node_id == "me"
    )


def test_the_view_is_bounded() -> None:
    config = MembershipConfig(cluster_id="test", max_members=3)
    core = Membership(Member("me", "me:1"), config, Random(1), 0)
    for number in range(5):
        core.handle(Received("test", Member(f"n{number}", f"n{number}:1"), "me", Message()), 0)
    assert len(core.members) == 3


def test_each_rumour_is_told_a_bounded_number_of_times() -> None:
    harness = Harness("a", "b")
    outputs = harness.tick_until(60_000)
    me = [s for s in outputs if isinstance(s, Send) and Rumour(harness.core.local) in s.message.rumours]
    assert 1 <= len(me) <= CONFIG.retransmit_multiplier


def test_urgent_news_goes_first() -> None:
    harness = Harness("a")
    for number in range(2 * CONFIG.max_rumours):
        harness.hear(f"n{number}")
    outputs = harness.core.handle(Leave(final=True), harness.now)
    for send in outputs:
        if isinstance(send, Send):
            assert send.message.rumours[0].member == harness.core.local


def test_views_that_stay_different_are_exchanged() -> None:
    harness = Harness("a", "b")
    harness.tick_until(CONFIG.reconcile_interval_ms)
    harness.agrees = False
    [sync] = sent(harness.hear("a", Ack(99)), Sync)
    assert sync.to_node == "a"
    assert isinstance(sync.message.body, Sync)
    assert sync.message.body.reply_wanted
    assert not sent(harness.hear("b", Ack(99)), Sync), "not again at once"


def test_news_is_given_time_to_arrive_by_itself() -> None:
    harness = Harness("a", "b")
    harness.tick_until(2 * CONFIG.reconcile_interval_ms)
    harness.hear("c")
    harness.agrees = False
    assert not sent(harness.hear("a", Ack(99)), Sync)


def test_a_data_request_from_a_node_with_another_ring_has_views_exchanged_at_once() -> None:
    harness = Harness("a", "b")
    harness.tick_until(CONFIG.reconcile_interval_ms)
    harness.hear("c")
    [sync] = sent(harness.core.handle(PeerDiffers("b"), harness.now), Sync)
    assert sync.to_node == "b"
    assert not sent(harness.core.handle(PeerDiffers("b"), harness.now), Sync)


def test_a_member_has_no_place_in_the_ring_before_it_is_ready() -> None:
    harness = Harness("a", phase=Phase.JOINING)
    assert not harness.core.local.is_in_ring
    outputs = harness.core.handle(Serve(), harness.now)
    assert harness.core.local.is_in_ring
    [change] = [output for output in outputs if isinstance(output, MemberChanged)]
    assert change.before is not None
    assert (change.before.label, change.member.label) == ("joining", "alive")


@pytest.mark.parametrize("state", [State.ALIVE, State.SUSPECT, State.DEAD])
def test_a_process_gives_way_to_a_higher_rank_that_answers(state: State) -> None:
    """Whatever others believe of that process."""
    harness = Harness("a")
    harness.hear("a", None, replace(harness.core.local, epoch=9, address="other:1", state=state))
    [ping] = [send for send in sent(harness.tick(), Ping) if send.address == "other:1"]
    assert isinstance(ping.message.body, Ping)
    assert harness.hear("a", Ack(ping.message.body.sequence)).count(NameTaken("other:1")) == 1
    assert not harness.tick_until(60_000)


def test_a_process_does_not_answer_for_its_predecessor() -> None:
    """The predecessor's address may be another name of its own."""
    harness = Harness("a", phase=Phase.JOINING)
    harness.hear("a", None, replace(harness.core.local, epoch=9, address="alias:1"))
    assert not sent(harness.hear("a", Ping(1)), Ack)


@pytest.mark.slow
def test_the_dead_are_tried_for_ever() -> None:
    harness = Harness("a", "b")
    harness.silent = {"a"}
    harness.hear("b", None, Member("a", "a:1", State.DEAD, epoch=1))
    harness.tick_until(3 * 3_600_000)
    outputs = harness.tick_until(3 * CONFIG.search_interval_ms)
    assert "a:1" in {sync.address for sync in sent(outputs, Sync)}


def test_the_death_of_its_predecessor_does_not_displace_a_process() -> None:
    harness = Harness("b")
    running = Member("a", "a:2", epoch=9, candidate_since=9)
    harness.hear("b", None, running)
    harness.hear("b", None, Member("a", "a:1", State.DEAD, epoch=1))
    assert running in harness.core.members


@pytest.mark.parametrize("state", State)
def test_an_earlier_process_displaces_one_in_the_ring_only_by_speaking_for_itself(state: State) -> None:
    harness = Harness("b")
    running = Member("a", "a:2", epoch=9, candidate_since=9)
    harness.hear("b", None, running)
    harness.hear("b", None, Member("a", "a:1", state, epoch=1))
    assert harness.core.get("a") == running
    harness.hear("a")
    assert harness.core.get("a") == Member("a", "a:1", epoch=1)


def test_a_member_that_is_leaving_and_falls_silent_has_left() -> None:
    harness = Harness("a", "b", "c")
    harness.silent = {"a"}
    harness.hear("a", None, phase=Phase.LEAVING, incarnation=1)
    begin_probe(harness, "a")
    harness.tick_until(CONFIG.probe_timeout_ms)
    harness.tick_until(refutable_ms(4))
    assert harness.state("a") is State.LEFT


@given(st.lists(MEMBERS, max_size=6), st.randoms(use_true_random=False))
def test_news_in_any_order_leaves_the_same_latest_word(news: list[Member], random: Random) -> None:
    """Of a member's own words (alive, or left): what others believe of it depends on when they hear it."""
    own_words = [item for item in news if item.state in (State.ALIVE, State.LEFT)]
    views = set()
    for _ in range(3):
        random.shuffle(own_words)
        harness = Harness("b")
        for item in own_words:
            harness.hear("b", None, item)
        for item in own_words:
            harness.core.handle(Received("test", item, "me", Message(None, (), 0)), harness.now)
        views.add(harness.core.get("x"))
    assert len(views) == 1


MANY = [f"n{number}" for number in range(50)]


def test_few_of_many_members_exchange_views_with_one_whose_ring_differs() -> None:
    cores = [Harness(*MANY, seed=seed) for seed in range(len(MANY))]
    for each in cores:
        each.tick_until(CONFIG.reconcile_interval_ms)
    syncs = sum(len(sent(each.core.handle(PeerDiffers("n0"), each.now), Sync)) for each in cores)
    assert 0 < syncs < 2 * SYNC_FANOUT


def test_all_of_many_seeds_are_asked_only_if_a_few_do_not_respond() -> None:
    harness = Harness()
    seeds = SeedsResolved(tuple(f"{each}:1" for each in MANY))
    assert len(sent(harness.core.handle(seeds, harness.now), Sync)) == SYNC_FANOUT
    assert len(sent(harness.tick_until(CONFIG.join_interval_ms), Sync)) == len(MANY)
