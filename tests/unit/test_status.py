"""The status of a cluster, merged from those of its nodes."""

from typing import Any

from cacheservice.node.cluster.availability import Cause
from cacheservice.status import PARTITION, merge_statuses
from cacheservice.status.merging import FAILING_REGION, STALE
from cacheservice.status.summary import summarize
from cacheservice.v1 import admin_pb2 as pb
from tests.documents import runbook_entries


def node(node_id: str, problem: pb.Problem | None = None, **fields: Any) -> pb.StatusResponse:
    served = pb.SERVED_NONE if problem else pb.SERVED_ALL
    keys = [pb.KeyStatus(kind=kind, served=served, problem=problem) for kind in ("default", "strict")]
    return pb.StatusResponse(node_id=node_id, keys=keys, **fields)


CUT_OFF = pb.Problem(cause="no-majority", reason="n2, n3 are away", action="forget", unreachable=["n2", "n3"])
STARTING = pb.Problem(cause=Cause.STARTING, reason="n2 is starting", action="nothing")


def test_each_cause_has_an_entry_in_the_runbook() -> None:
    assert {*Cause, PARTITION, STALE, FAILING_REGION} <= runbook_entries().keys()


def test_a_warning_leads_the_summary_unless_the_cluster_is_merely_small() -> None:
    def summary(cause: Cause) -> list[tuple[str, str]]:
        statuses = [node(name, warnings=[pb.Problem(cause=cause, reason="why")]) for name in ("n1", "n2")]
        return [(each.tone, each.text) for each in summarize(merge_statuses(statuses))[:-1]]

    assert summary(Cause.FEW_NODES) == [("good", "All 2 nodes are up")]
    assert summary(Cause.AWAITED) == [("warning", "Warning: why"), ("good", "2 nodes are up")]


def test_a_survivor_speaks_for_the_cluster() -> None:
    [verdict] = merge_statuses([node("n1", CUT_OFF)]).verdicts
    assert verdict.headline == "default and strict keys are not served"
    assert [each.action for each in verdict.findings] == ["forget"]


def test_a_node_that_is_cut_off_does_not() -> None:
    down = pb.Problem(cause=Cause.DOWN, reason="n1 does not respond", action="start it", unreachable=["n1"])
    merged = merge_statuses([node("n1", CUT_OFF), node("n2", warnings=[down]), node("n3", warnings=[down])])
    [verdict], [warning] = merged.verdicts, merged.warnings
    [finding] = verdict.findings
    assert (verdict.served, merged.is_served) == (pb.SERVED_PARTLY, False)
    assert (finding.cause, finding.reason) == (PARTITION, "on n1: n2, n3 are away")
    assert finding.action == warning.action
    assert finding.action.endswith("repair the network between n1 and n2, n3")


def test_a_starting_node_is_a_warning_unless_no_other_runs() -> None:
    starting = node("n2", STARTING, is_starting=True)
    merged = merge_statuses([node("n1"), starting])
    assert merged.is_served
    assert [each.reason for each in merged.warnings] == ["n2 is starting"]
    alone = merge_statuses([starting])
    assert (alone.is_served, alone.warnings) == (False, ())


def test_a_silent_seed_that_responds_is_behind_a_partition() -> None:
    minority = pb.Problem(cause=Cause.MINORITY, reason="n2 serves alone", unreachable=["10.0.0.1:7700"])
    statuses = [node("n1", addresses={"n1": "10.0.0.1:7700"}), node("n2", warnings=[minority])]
    [warning] = merge_statuses(statuses).warnings
    assert warning.action.endswith("between n1 and n2")


def test_the_node_that_knows_most_is_quoted() -> None:
    reasons = {"n1": "n3 is excluded", "n2": "n3 is excluded: it was late"}
    merged = merge_statuses(
        [node(name, warnings=[pb.Problem(reason=each)]) for name, each in reasons.items()]
    )
    assert [each.reason for each in merged.warnings] == [reasons["n2"]]


def test_a_pod_is_not_listed_again_by_its_address() -> None:
    names = {"n1": "10.0.0.3:7700", "n2": "n3"}
    problems = {
        each: pb.Problem(cause=Cause.MINORITY, reason=name, unreachable=[name])
        for each, name in names.items()
    }
    merged = merge_statuses([node(name, warnings=[each]) for name, each in problems.items()])
    assert [each.reason for each in merged.warnings] == ["n3"]


def test_the_handoff_is_the_latest_that_any_node_has_heard_of() -> None:
    heard = [
        pb.HandoffStatus(id=id_, done=done, summary="words") for id_, done in [(1, 0.9), (2, 0.4), (2, 0.3)]
    ]
    merged = merge_statuses([node("n", handoff=each) for each in [None, *heard]])
    assert merged.as_json()["handoff"] == {"done": 0.4, "remaining_seconds": None, "summary": "words"}
    assert merge_statuses([node("n1")]).as_json()["handoff"] is None


def test_advice_that_differs_only_in_its_countdown_is_given_once() -> None:
    def waiting(node_id: str, reason: str, seconds: int) -> pb.StatusResponse:
        return node(node_id, pb.Problem(cause=Cause.MISSING_DATA, reason=reason, action=f"in {seconds} s"))

    statuses = [waiting("n1", "n2 is away", 590), waiting("n3", "n2, n4 are away", 589)]
    [verdict] = merge_statuses(statuses).verdicts
    assert [each.action for each in verdict.findings] == ["in 590 s"] * 2
    assert statuses[1].keys[0].problem.action == "in 589 s"
