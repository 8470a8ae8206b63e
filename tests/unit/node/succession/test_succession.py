"""The rules by which one configuration follows another. Nodes are single letters."""

from dataclasses import replace
from typing import Any

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument
from cacheservice.node.agreement.joining import foreign_nodes
from cacheservice.node.cluster.configuration import Configuration, GivenUp, Successors
from cacheservice.node.cluster.messages import Lifeline, Message, Progress, Status, Step, Vote
from cacheservice.node.cluster.ownership import Layout
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.succession.quorums import QUORUMS
from cacheservice.node.succession.succession import Survey, changes_nothing, choose_participants, successor
from cacheservice.peer.v1 import configuration_pb2 as pb
from cacheservice.peer.v1.peer_pb2 import AgreeRequest
from cacheservice.ring import Ring, RingMember
from cacheservice.server.codecs import configuration as codec
from cacheservice.wire.format import tag, varint

VOLATILE, DURABLE, STRICT = Guarantee.VOLATILE, Guarantee.DURABLE, Guarantee.STRICT


class Nodes:
    """The statuses of nodes with disks, of which `founders` have founded a cluster."""

    def __init__(self, founders: str) -> None:
        self.statuses = {
            name: Status(
                ord(name),
                1_000 + ord(name),
                RingMember(name, "", 1, "", 4, 2),
                guarantees=frozenset(QUORUMS),
            )
            for name in "abcdefg"
        }
        self._term = 0
        self.first = self.elect(founders)

    def update(self, names: str, **fields: Any) -> None:
        self.statuses |= {name: self.statuses[name]._replace(**fields) for name in names}

    def draft(self, names: str, **known: str) -> Configuration | None:
        """`known` has the sets of `Survey`."""
        self._term += 1
        sets: dict[str, Any] = {field: frozenset(nodes) for field, nodes in known.items()}
        return successor(
            Survey({name: self.statuses[name] for name in names}, **sets), frozenset(names), self._term
        )

    def elect(self, names: str, **known: str) -> Configuration:
        elected = self.draft(names, **known)
        assert elected is not None
        self.update(
            names, vote=Vote(elected.term, elected, True), version=elected.first_version, progress=Progress()
        )
        return elected

    def catch_up(self, names: str) -> Configuration:
        self.update(names, progress=Progress(True, self.statuses[names[0]].vote.accepted.handoff))
        return self.elect(names)


def served(draft: Configuration | None) -> set[Guarantee]:
    return (
        {each for each, placed in draft.placements.items() if placed.term == draft.term} if draft else set()
    )


@pytest.mark.parametrize(
    ("present", "known", "guarantees", "is_contested"),
    [
        pytest.param("abc", {"alive": "d"}, {VOLATILE, DURABLE, STRICT}, False, id="majority"),
        pytest.param("ab", {"stopped": "cd"}, {VOLATILE, DURABLE}, False, id="surviving half"),
        pytest.param("ab", {"dead": "cd"}, {VOLATILE}, True, id="half beside silent nodes"),
        pytest.param("ab", {"alive": "cd"}, {VOLATILE}, True, id="contested half"),
        pytest.param("a", {"stopped": "bcd"}, {VOLATILE}, False, id="last survivor"),
        pytest.param("a", {"dead": "bcd"}, set(), False, id="minority"),
        pytest.param("aef", {"dead": "bcd"}, set(), False, id="minority with new nodes"),
        pytest.param("a", {"forgotten": "bcd"}, {VOLATILE, DURABLE, STRICT}, False, id="operator"),
    ],
)
def test_each_guarantee_has_its_quorum(
    present: str, known: dict[str, str], guarantees: set[Guarantee], is_contested: bool
) -> None:
    draft = Nodes("abcd").draft(present, **known)
    assert served(draft) == guarantees
    assert bool(draft and draft.volatile.is_contested) == is_contested


def test_strict_keys_need_three_failure_domains_to_begin() -> None:
    assert served(Nodes("ab").first) == {VOLATILE, DURABLE}


def test_strict_keys_begin_only_with_three_failure_domains_present() -> None:
    nodes = Nodes("ab")
    nodes.elect("abc")
    assert STRICT not in served(nodes.draft("ac", stopped="b"))
    assert STRICT in served(nodes.draft("abc"))


def test_strict_keys_do_not_begin_while_the_disks_that_may_have_them_are_missing() -> None:
    nodes = Nodes("ab")
    nodes.update("a", process=1, disk=2, vote=Vote())
    nodes.update("b", process=3)
    nodes.elect("abc")
    assert served(nodes.draft("abc")) == {VOLATILE}


def test_a_refusal_names_its_cause_and_the_remedy() -> None:
    small = Layout(Nodes("ab").first, STRICT).holders("k").refusal
    assert "too few failure domains for a strict namespace (2 of 3); add nodes" in small
    first = Nodes("abc").first
    outvoted = Layout(replace(first, term=first.term + 1), STRICT).holders("k").refusal
    assert "no majority of the nodes (a, b, c)" in outvoted
    assert "cacheservice forget" in outvoted


@pytest.mark.parametrize("colocated", [(), ("a",)])
def test_holders_that_are_looked_up_by_range_are_the_owners_in_both_rings(colocated: tuple[str, ...]) -> None:
    first = Nodes("abc").first
    target = tuple(replace(each, virtual_nodes=1_000, colocated=colocated) for each in first.target)
    layout, before, after = Layout(replace(first, target=target), VOLATILE), Ring(first.target), Ring(target)
    for key in [f"{prefix}:{number}" for prefix in ("a", "b", "{c}") for number in range(1_000)]:
        holders = layout.holders(key)
        assert (*holders.in_sync, *holders.targets) == before.owners(key, 2) + after.owners(key, 2)


def test_forgetting_part_of_a_majority_does_not_outvote_the_rest_of_it() -> None:
    nodes = Nodes("abcde")
    nodes.elect("abc", dead="de")
    assert served(nodes.draft("de", stopped="abc", forgotten="ab")) == {VOLATILE}
    assert served(nodes.draft("de", forgotten="abc")) == set(QUORUMS)
    assert served(nodes.draft("cde", forgotten="ab")) == set(QUORUMS)


def test_a_refusal_tells_a_missing_node_from_a_missing_folder() -> None:
    nodes = Nodes("abc")
    nodes.update("b", process=1, disk=2, vote=Vote())
    refusal = Layout(nodes.elect("ab", stopped="c"), STRICT).holders("k").refusal
    assert "(missing: b's earlier data, c)" in refusal


@pytest.mark.parametrize(
    ("later", "is_committed", "starting", "foreign"),
    [
        pytest.param("cd", True, "ab", "cd", id="the other cluster runs"),
        pytest.param("cd", True, "abcd", "cd", id="all nodes start"),
        pytest.param("cd", True, "acd", "", id="its own cluster runs"),
        pytest.param("cd", False, "abcd", "", id="unfinished founding"),
        pytest.param("c", True, "ab", "", id="a single machine yields"),
    ],
)
def test_which_clusters_keep_a_node_out(later: str, is_committed: bool, starting: str, foreign: str) -> None:
    nodes = Nodes("ab")
    other = nodes.elect(later)
    nodes.update(later, vote=Vote(other.term, other, is_committed))
    nodes.update(starting, ring_member=None)
    assert foreign_nodes("a", nodes.statuses) == list(foreign)


def test_no_cluster_is_founded_beside_a_silent_node() -> None:
    assert Nodes("a").draft("bc", alive="a") is None


def test_a_quiet_cluster_needs_no_new_term() -> None:
    nodes = Nodes("abc")
    assert changes_nothing(nodes.first, nodes.catch_up("abc"))


def test_a_lost_disk_has_no_strict_vote_until_an_operator_gives_it_up() -> None:
    nodes = Nodes("abc")
    nodes.update("b", process=1, disk=2, vote=Vote())
    assert STRICT not in served(nodes.draft("ab", dead="c"))
    assert STRICT in served(nodes.draft("ab", dead="c", forgotten="bc"))


def test_excluded_nodes_rank_by_the_order_of_their_exclusion_until_hints_are_delivered() -> None:
    nodes = Nodes("abcde")
    nodes.elect("abcd")
    nodes.elect("abc")
    back = nodes.elect("abcde")
    assert [back.volatile.in_sync(owners) for owners in ("ab", "da", "ed")] == [["a", "b"], ["a"], ["d"]]
    assert (back.is_lagging, back.is_moving) == (True, False)
    assert nodes.catch_up("abcde").volatile.in_sync("eda") == ["e", "d", "a"]


def test_a_restart_loses_only_volatile_entries() -> None:
    nodes = Nodes("abc")
    nodes.update("c", process=1)
    after = nodes.elect("abc")
    assert after.is_moving
    assert {each for each, placed in after.placements.items() if "c" in placed.disks} == {DURABLE, STRICT}


def test_new_voters_need_the_old_ones_until_their_term_is_known_to_be_committed() -> None:
    nodes = Nodes("abc")
    grown = nodes.elect("abcdefg")
    assert STRICT in served(nodes.draft("defg", alive="abc"))
    nodes.update("abcdefg", vote=Vote(grown.term, grown))
    assert STRICT not in served(nodes.draft("defg", alive="abc"))
    assert STRICT in served(nodes.draft("abde", alive="cfg"))


def test_the_majority_wins_over_a_fork_with_a_later_term() -> None:
    nodes = Nodes("abc")
    majority, fork = nodes.elect("ab", dead="c"), nodes.elect("c", dead="ab", stopped="ab")
    assert majority.supersedes(fork)
    merged = nodes.elect("abc").volatile
    assert (majority.volatile.diverged_at(merged), fork.volatile.diverged_at(merged)) == (
        0,
        fork.first_version,
    )
    assert merged.in_sync("ca") == ["a"]


def test_a_minority_waits_for_a_voter_that_may_have_seen_another_one_stop() -> None:
    nodes = Nodes("abc")
    nodes.update("b", process=1, ring_member=None)
    survey = Survey({name: nodes.statuses[name] for name in "ab"}, stopped=frozenset("b"))
    assert successor(survey, frozenset("a"), 9) is None
    for patient in replace(survey, stopped=frozenset("bc")), replace(survey, has_waited_enough=True):
        assert served(successor(patient, frozenset("a"), 9)) == {VOLATILE}


def lifelines(names: str, *, has_gone_on: bool = False, has_ended: bool = True) -> tuple[Lifeline, ...]:
    return tuple(Lifeline(name, 1_000 + ord(name), has_gone_on, has_ended) for name in names)


@pytest.mark.parametrize("has_gone_on", [False, True])
def test_a_journaled_half_goes_on_only_if_the_other_has_crashed_in_its_term(has_gone_on: bool) -> None:
    nodes = Nodes("ab")
    nodes.update("a", lifelines=lifelines("b", has_gone_on=has_gone_on))
    alone = nodes.elect("a", stopped="b")
    assert (DURABLE in served(alone), "a" in alone.volatile.disks) == (not has_gone_on, True)


@pytest.mark.parametrize("fate", ["returns", "is erased", "is replaced", "is forgotten"])
def test_volatile_entries_outlast_a_silent_half(fate: str) -> None:
    nodes = Nodes("ab")
    nodes.elect("a", dead="b")
    nodes.catch_up("a")
    if fate == "is erased":
        nodes.update("b", process=1, disk=2, vote=Vote())
    present = {"is forgotten": "a", "is replaced": "ac"}.get(fate, "ab")
    assert "a" in nodes.elect(present, forgotten="b" * (fate == "is forgotten")).volatile.disks


@pytest.mark.parametrize(("accuser", "accused"), [("a", "b"), ("b", "a")])
def test_one_complaint_excludes_the_node_whose_other_links_are_unproven(accuser: str, accused: str) -> None:
    nodes = Nodes("abc")
    nodes.update(accuser, unreachable=frozenset(accused))
    survey = Survey({name: nodes.statuses[name] for name in "abc"})
    assert choose_participants(survey, accused) == {accuser, "c"}
    assert choose_participants(survey, "c") == {accused, "c"}


def test_the_last_node_keeps_all_seats_although_it_has_left_during_its_proposal() -> None:
    nodes = Nodes("abc")
    nodes.update("bc", ring_member=None, is_leaving=True)
    nodes.elect("bc", dead="a")
    nodes.update("b", is_leaving=False)
    assert nodes.elect("b", dead="ac", stopped="ac").records.keys() == set("abc")


def test_a_cut_link_excludes_one_end_and_never_the_other_in_turn() -> None:
    nodes = Nodes("abcdefg")
    nodes.elect("bcdefg")
    nodes.update("a", unreachable=frozenset("g"))
    assert choose_participants(Survey(nodes.statuses)) == set("bcdefg")


def test_messages_and_statuses_survive_their_encoding() -> None:
    nodes = Nodes("abcd")
    nodes.update("a", progress=Progress(unsent_to=frozenset(["us"])), completion_gaps_ms={"a:": 7})
    nodes.update("b", completion_gaps_ms={"": 1, "a:": 2})
    proposal = nodes.elect("abe", alive="cd")
    assert proposal.completion_gaps_ms == {"": 1, "a:": 7}
    nodes.update(
        "a", entries=7, unreachable=frozenset("cd"), restored=9, progress=Progress(True, 3, False, True)
    )
    nodes.update(
        "b", ring_member=None, is_leaving=True, is_vote_saved=False, progress=Progress(dropped_hints=True)
    )
    nodes.update("c", lifelines=lifelines("d"), has_journal_gap=True, completion_gaps_ms={"a:": 5})
    nodes.update("d", progress=Progress(unsent_to=frozenset(["us"])), accused=frozenset("a"))
    for status in nodes.statuses.values():
        sent = codec.status_to_proto(status)
        codec._recent.clear()
        assert codec.status_from_proto(sent, 0) == status
    for message in (
        Message(1),
        Message(1, is_poll=True),
        Message(1, Step.PREPARE, 2, frozenset("ab")),
        Message(1, Step.ACCEPT, proposal=proposal),
    ):
        request = codec.message_to_proto(message)
        codec._recent.clear()
        assert codec.message_from_proto(request) == message


def test_the_nodes_that_were_given_up_survive_the_wire() -> None:
    first = Nodes("abc").first
    given_up = GivenUp(7, (first.volatile,), {"a": 3}, bytes(range(16)), {"b": 2}, frozenset("a"), bytes(8))
    proposal = replace(first, given_up=given_up, successors=Successors(7, first.target, frozenset("bc")))
    vote = Vote(proposal.term, proposal)
    assert codec.vote_from_bytes(codec.vote_to_bytes(vote)) == vote


def _stored_with(vote: Vote, field: int, content: bytes | None) -> Vote:
    """Reads a stored vote whose configuration also has a message or a true flag in this field."""
    stored = pb.Vote.FromString(codec.vote_to_bytes(vote))
    if content is None:
        stored.accepted.MergeFromString(varint(field << 3) + b"\x01")
    else:
        stored.accepted.MergeFromString(tag(field) + varint(len(content)) + content)
    return codec.vote_from_bytes(stored.SerializeToString())


WAIT_AFTER_A_LOSS = pb.Reservation(
    since=1, absentees={"c": pb.Absentee()}, wait_ms=60_000, lost=["d"]
).SerializeToString()


@pytest.mark.parametrize(("field", "content"), [(16, WAIT_AFTER_A_LOSS), (21, WAIT_AFTER_A_LOSS), (25, None)])
@pytest.mark.parametrize("restarted", ["ab", "abc"])
def test_a_stored_vote_with_a_wait_that_nobody_lists_writes_for_is_followed_by_a_full_handoff(
    field: int, content: bytes | None, restarted: str
) -> None:
    """0.1.0 goes on waiting after a loss, and waits after a drain. 0.2.0 stores the first as a flag."""
    nodes = Nodes("abc")
    vote = _stored_with(Vote(nodes.first.term, nodes.first, True), field, content)
    assert vote.accepted == nodes.first
    for name in restarted:
        process = nodes.statuses[name].process
        nodes.update(name, vote=vote, process=process + 100, resumed_process=process)
    following = nodes.elect(restarted)
    assert following.rebalancing_delay is None
    assert (following.handoff, following.hints_since) == (following.term, following.term)
    assert not following.partial_after


@pytest.mark.parametrize("packed", [b"no frame", zstandard.compress(b"\xff"), zstandard.compress(bytes(101))])
def test_a_damaged_or_huge_proposal_is_refused(packed: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(codec, "MAX_CONFIGURATION_BYTES", 100)
    with pytest.raises(InvalidArgument, match="configuration"):
        codec.message_from_proto(AgreeRequest(packed_proposal=packed))


@given(st.lists(st.integers(0, 2), min_size=6, max_size=6), st.sets(st.sampled_from("abcdef")), st.data())
def test_unserved_keys_are_found_as_by_a_walk_of_the_ring(
    ranks: list[int], absent: set[str], data: st.DataObject
) -> None:
    placed = Nodes("abcdef").first.volatile
    disks = {each: 1 for each in "abcdef" if each not in absent or data.draw(st.booleans())}
    placed = replace(placed, ranks=dict(zip("abcdef", ranks, strict=True)), disks=disks)
    expected = {each for each in Ring(placed.ring).owner_lists(2) if absent.issuperset(placed.in_sync(each))}
    assert set(placed.unserved_without(absent)) == expected


def test_a_journal_gap_counts_although_the_node_restarted_without_a_quorum() -> None:
    nodes = Nodes("abc")
    nodes.update("a", process=1, has_journal_gap=True, is_new=True)
    assert served(nodes.elect("a")) == {VOLATILE}
    nodes.update("b", process=2)
    placements = nodes.elect("ab").placements
    assert placements[DURABLE].in_sync("ab") == placements[STRICT].in_sync("abc") == ["b"]


def test_nodes_that_begin_to_leave_during_the_first_proposal_found_no_cluster() -> None:
    assert successor(Survey({"a": Status(1, 1, is_leaving=True)}), frozenset("a"), 1) is None


@pytest.mark.parametrize(("founders", "earlier_wins"), [("c", True), ("cd", False)])
def test_a_fuller_cluster_on_one_machine_yields_to_an_earlier_one(founders: str, earlier_wins: bool) -> None:
    nodes = Nodes("ab")
    nodes.update(founders, version=nodes.first.first_version, entries=100)
    later = nodes.elect(founders)
    assert Survey(nodes.statuses).latest() == (nodes.first if earlier_wins else later)


def test_a_journal_with_a_gap_does_not_outrank_a_node_that_is_yet_to_restart() -> None:
    nodes = Nodes("abc")
    nodes.update("ab", process=1, restored=1)
    nodes.update("b", restored=2)
    assert nodes.elect("ab").volatile.in_sync(["a", "c"]) == ["c"]


def test_terms_that_never_reached_a_returning_node_do_not_make_its_disk_an_old_copy() -> None:
    nodes = Nodes("abc")
    nodes.elect("ab")
    for _ in range(2):
        unfinished = nodes.draft("abc")
        assert unfinished is not None
        nodes.update("a", vote=Vote(unfinished.term, unfinished))
    nodes.update("c", process=1)
    assert "c" in nodes.elect("abc").placements[STRICT].disks


def test_a_joining_node_is_no_witness_for_a_half_that_has_restarted() -> None:
    nodes = Nodes("ab")
    unfinished = nodes.draft("abc")
    assert unfinished is not None
    nodes.update("ac", vote=Vote(unfinished.term, unfinished))
    assert DURABLE in served(nodes.elect("b", stopped="a"))
    nodes.update("a", process=1)
    assert DURABLE not in served(nodes.draft("ac", stopped="b"))


def test_a_half_waits_for_a_voter_that_cannot_save_until_it_has_stopped() -> None:
    nodes = Nodes("ab")
    nodes.update("a", is_vote_saved=False)
    assert DURABLE not in served(nodes.elect("ab"))
    assert DURABLE in served(nodes.elect("b", stopped="a"))


def test_a_disk_that_fails_between_promise_and_accept_is_not_taken_for_an_old_copy() -> None:
    nodes = Nodes("ab")
    on_disk = nodes.statuses["b"].vote
    nodes.update("b", process=1)
    unfinished = nodes.elect("ab")
    nodes.update("ab", vote=Vote(unfinished.term, unfinished))
    nodes.update("b", is_vote_saved=False)
    nodes.elect("ab")
    nodes.update("b", process=2, vote=on_disk._replace(promised=unfinished.term), is_vote_saved=True)
    assert "b" in nodes.elect("ab").placements[DURABLE].disks


def test_a_single_voter_must_save_its_vote_to_admit_others() -> None:
    nodes = Nodes("a")
    nodes.update("a", is_vote_saved=False)
    assert DURABLE in served(nodes.draft("a"))
    assert DURABLE not in served(nodes.draft("abc"))


@pytest.mark.parametrize("is_vote_saved", [False, True])
def test_an_old_vote_shows_an_old_disk_only_if_a_later_one_was_saved(is_vote_saved: bool) -> None:
    nodes = Nodes("abcde")
    nodes.elect("bcde")
    on_disk = nodes.statuses["b"].vote
    nodes.elect("cde")
    nodes.update("b", is_vote_saved=is_vote_saved)
    nodes.elect("bcde")
    nodes.elect("bcde")
    nodes.update("b", process=1, vote=on_disk, is_vote_saved=True)
    assert nodes.elect("abcde").placements[DURABLE].in_sync("ab") == ([] if is_vote_saved else ["b"])


@pytest.mark.parametrize(("digest", "is_delayed"), [(7, True), (8, False)])
def test_no_place_is_delayed_while_nodes_are_known_to_retain_different_keys(
    digest: int, is_delayed: bool
) -> None:
    nodes = Nodes("abcd")
    nodes.update("abc", retention_digest=7)
    nodes.update("d", retention_digest=digest, ring_member=None, is_leaving=True, restart_ms=1_000)
    assert nodes.elect("abcd").delays_rebalancing == is_delayed
