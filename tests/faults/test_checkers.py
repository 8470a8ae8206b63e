from pathlib import Path

import pytest

from tests.faults.checkers import Kind, find_anomalies
from tests.faults.handmade import history_of
from tests.faults.history import Operation, to_json_lines
from tests.faults.report import Report
from tests.faults.run import Run
from tests.faults.scenarios import SCENARIOS
from tests.faults.verdict import Verdict


def fault(start: float, end: float) -> Operation:
    return Operation("run", "fault", "n1", start, end)


def passes(history: list[Operation], scenario: str, *, strict: bool = False) -> bool:
    return not Verdict(history, SCENARIOS[scenario], strict=strict).violations


@pytest.mark.parametrize(
    ("workload", "calls", "expected"),
    [
        ("register", "set 1, set 2, get 1", Kind.OLD_READ),
        ("register", "set 1, delete, get 1", Kind.OLD_READ),
        ("register", "set 1, set 2 & get 1", None),
        ("register", "set 1, set? 2, get 1, get 2", None),
        ("register", "set 1, get 0", Kind.MISS),
        ("register", "set 1, delete?, get 0", None),
        ("register", "set 1, get 7", Kind.DAMAGED_VALUE),
        ("tags", "set 1, invalidate, get 1", Kind.OLD_READ),
        ("ttl", "set 1, get 1, get 1, get 0", Kind.EXPIRED_READ),
        ("near", "set 1, set 2, get 1, get 1, get 1", Kind.OLD_READ),
        ("counter", "incr 1, incr?, incr 3, incr?, final 3", None),
        ("counter", "incr 1, incr 1, incr?, final 2", Kind.LOST_INCREMENT),
        ("counter", "incr 1, incr 2, final 1", Kind.LOST_INCREMENT),
        ("counter", "incr 2, final 2", Kind.EXTRA_INCREMENT),
        ("queue", "add 1, add? 2, add 3, pop 1, final 3", None),
        ("queue", "add 1, add 2, pop?, final", Kind.LOST_ELEMENT),
        ("queue", "pop?, pop, pop, add 1, final", Kind.LOST_ELEMENT),
        ("queue", "add 1, pop 1, final 1", Kind.DUPLICATE_ELEMENT),
        ("if_absent", "claim 1, claim 0, claim?, claim 1", Kind.TWO_WINNERS),
        ("loading", "get 1, delete 2, get 1, get 2", Kind.OLD_READ),
        ("loading", "query & query, query", Kind.TWO_LOADERS),
        ("loading", "delete 2, query & query", None),
        ("topic", "subscribed, publish 1, gap, publish 2, received 2", None),
        ("topic", "subscribed, gap, publish 1", Kind.MISDELIVERY),
        ("topic", "subscribed, publish 1, received 1, received 1", Kind.MISDELIVERY),
        ("topic", "subscribed, publish 1, publish 2, received 2, received 1", Kind.MISDELIVERY),
        ("run", "unreadable", Kind.UNREADABLE),
    ],
)
def test_each_anomaly_is_detected(workload: str, calls: str, expected: Kind | None) -> None:
    found = [anomaly.kind for anomaly in find_anomalies(history_of(workload, calls))]
    assert found == ([expected] if expected else [])


@pytest.mark.parametrize(
    ("scenario", "grace"),
    [("one-link", 1), ("unplug-12", 1), ("kill-journal", 1), ("partition", 5), ("partition-halves", 5)],
)
def test_old_reads_are_allowed_only_until_shortly_after_a_fault(scenario: str, grace: int) -> None:
    history = history_of("register", "set 1, set 2, get 1")
    assert passes([*history, fault(-9, 3.1 - grace)], scenario)
    assert not passes([*history, fault(-9, 2.9 - grace), fault(4, 5)], scenario)
    assert not passes([*history, fault(0, 9)], scenario, strict=True)


@pytest.mark.parametrize("scenario", ["none", "kill", "term", "join-leave", "all-kill-snapshot"])
def test_crashes_allow_no_old_read(scenario: str) -> None:
    assert not passes([fault(0, 30), *history_of("register", "set 1, delete, get 1")], scenario)


@pytest.mark.parametrize(
    ("scenario", "seconds", "allowed_at"),
    [
        ("partition-45", 30, [16, 29, 34]),
        ("partition-45", 14.9, []),
        ("partition-halves", 12, [6, 13, 16]),
        ("start-behind-partition", 30, [6, 13, 16, 29, 34]),
        ("partition-min2", 30, []),
        ("unplug-45", 30, []),
        ("pause-60", 30, []),
        ("one-link", 30, []),
    ],
)
def test_a_value_older_than_a_lease_is_allowed_only_around_a_fault(
    scenario: str, seconds: float, allowed_at: list[int]
) -> None:
    before = [fault(0, seconds), *history_of("register", "set 1, set 2")]
    reads = {time: history_of("register", "get 1", time) for time in (6, 13, 16, 29, 34, 36)}
    assert [time for time, read in reads.items() if passes(before + read, scenario)] == allowed_at


@pytest.mark.parametrize(
    ("workload", "calls", "allowed_in"),
    [
        ("register", "set 1, get 0", {"one-way", "partition-45", "partition-halves-30", "full-kill"}),
        ("counter", "incr 1, final 0", {"partition-45", "partition-halves-30", "full-kill"}),
        ("if_absent", "claim 1, claim 1", {"partition-45", "partition-halves-30", "full-kill"}),
        ("if_version", "claim 1, claim 1", {"partition-45", "partition-halves-30"}),
        ("queue", "add 1, pop 1, pop 1", {"partition-45", "partition-halves-30"}),
        ("counter", "incr 2, final 2", set()),
    ],
)
def test_an_anomaly_passes_only_in_scenarios_that_allow_it(
    workload: str, calls: str, allowed_in: set[str]
) -> None:
    history = [fault(0, 30), *history_of(workload, calls, 20)]
    names = ("one-way", "partition-45", "partition-halves-30", "full-kill", "two-kill-journal")
    assert {name for name in names if passes(history, name)} == allowed_in
    assert not any(passes(history, name, strict=True) for name in names)


@pytest.mark.parametrize(
    ("scenario", "seconds", "allowed_at"),
    [
        ("partition-minority", 30, [16, 34]),
        ("partition-halves-30", 30, [16, 34]),
        ("start-behind-partition", 30, [13, 16, 34]),
        ("partition-halves", 12, []),
        ("firewall", 12, []),
        ("partition-min2", 30, []),
        ("unplug-45", 30, []),
        ("pause-60", 30, []),
        ("kill-long", 30, []),
    ],
)
def test_keys_fork_only_while_a_minority_serves(scenario: str, seconds: float, allowed_at: list[int]) -> None:
    before = [fault(0, seconds), *history_of("if_absent", "claim 1")]
    claims = {time: history_of("if_absent", "claim* 1", time) for time in (2, 13, 16, 34, 36)}
    assert [time for time, claim in claims.items() if passes(before + claim, scenario)] == allowed_at


@pytest.mark.parametrize("strict", [False, True])
def test_two_loaders_need_a_fault(strict: bool) -> None:
    loads = {time: [fault(10, 20), *history_of("loading", "query & query", time)] for time in (2, 12, 23, 40)}
    assert [time for time, history in loads.items() if passes(history, "kill", strict=strict)] == [12, 23]


@pytest.mark.parametrize(("workload", "call"), [("counter", "incr 1"), ("queue", "add 1")])
def test_a_partition_loses_no_write_from_before_it(workload: str, call: str) -> None:
    history = [*history_of(workload, call), fault(5, 35), *history_of(workload, "final", 50)]
    assert not passes(history, "partition-45")


@pytest.mark.parametrize(
    ("workload", "during", "afterwards", "is_undone"),
    [
        ("counter", "incr 1, incr* 1, incr* 2, incr* 3, incr 2", "final 2", False),
        ("counter", "incr* 1, incr* 2", "incr 3, final 3", False),
        ("counter", "incr 1, incr 2, incr* 1", "final 1", True),
        ("counter", "incr 1, incr 2, incr* 1", "incr 2, final 2", True),
        ("queue", "add 1, add* 2, pop* 1", "final 1", False),
        ("queue", "add 1, add* 2", "final 2", True),
        ("queue", "add 1, pop 1, add* 2", "final 1 2", True),
        ("if_absent", "claim 1, claim* 1", "claim 0", False),
        ("if_absent", "claim 1, claim* 1", "claim 1", True),
    ],
)
def test_a_minority_must_not_undo_the_work_of_the_majority(
    workload: str, during: str, afterwards: str, is_undone: bool
) -> None:
    history = [fault(0, 30), *history_of(workload, during, 20), *history_of(workload, afterwards, 40)]
    violations = Verdict(history, SCENARIOS["partition-minority"]).violations
    assert {anomaly.kind for anomaly in violations} == ({Kind.UNDONE} if is_undone else set())


def test_service_must_return_within_ten_seconds() -> None:
    probes = history_of("probe", "probe, " + "probe?, " * 12 + "probe")
    assert Verdict(probes, SCENARIOS["none"]).longest_outage == 12.5
    assert not passes([fault(2, 4), *probes], "kill")
    assert passes([fault(2, 5), *probes], "kill")
    assert not passes([fault(2, 5), *probes], "kill", strict=True)
    assert passes([fault(2, 5), *probes], "all-kill-journal", strict=True)
    assert not passes(probes[:2], "kill")


@pytest.mark.parametrize(
    ("event", "log", "result"),
    [("completed", "", "kept"), ("completed", "Traceback", "**broken**"), ("stall", "", "**aborted**")],
)
def test_a_run_must_complete_without_tracebacks(tmp_path: Path, event: str, log: str, result: str) -> None:
    run = Run("unplug-2", 1, tmp_path)
    run.folder.mkdir()
    history = [fault(0, 9), *history_of("register", "set 1, delete, get 1, get?"), *history_of("run", event)]
    (run.folder / "history.jsonl").write_text(to_json_lines(history))
    (run.folder / "n1.log").write_text(log)
    report = Report(run)
    assert report.has_passed == (result == "kept")
    assert report.table_row().startswith("| unplug-2 | 1 | 4 | 1 | 0 (1) |")
    assert report.table_row().endswith(f"| {result} |")
