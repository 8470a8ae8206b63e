"""Which turns the capacity benchmark takes, and which it compares."""

import pytest

from benchmarks.cluster.capacity import Turn, print_goals, sides_of


def costing(*microseconds: float, caller: float = 1) -> list[Turn]:
    return [Turn(1e6 / each, 0, 1, 0, 0, servers_us=each, caller_us=caller) for each in microseconds]


def test_the_other_build_gets_only_its_callers_and_directly_follows_ours() -> None:
    assert sides_of(["stubs", "client", "valkey-envoy"], ["stubs", "valkey-envoy"]) == [
        ("ours", "stubs"),
        ("other", "stubs"),
        ("ours", "client"),
        ("Envoy", "valkey-envoy"),
    ]


def test_goals_compare_round_by_round_and_omit_what_was_not_measured(
    capsys: pytest.CaptureFixture[str],
) -> None:
    saturated = {
        ("ours", "stubs", "reads"): costing(100, 200, 400),
        ("other", "stubs", "reads"): costing(300, 800, 400),
        ("ours", "stubs", "writes"): costing(500, 500, 500),
    }
    lone = {
        ("ours", "stubs", "reads"): costing(400),
        ("ours", "stubs-routed", "reads"): costing(200),
        ("ours", "grpc-go", "reads"): costing(500, caller=100),
        ("ours", "grpc-go-static", "reads"): costing(400, caller=70),
    }

    print_goals(saturated, lone)

    rows = capsys.readouterr().out.rpartition("---|\n")[2].splitlines()
    assert dict(row.strip("| ").split(" | ")[:2] for row in rows) == {
        "traced reads a second, to the other build": "3.00",
        "a lone read's cost, routed to any node": "0.50",
        "a lone read's cost, static to default windows": "0.80",
        "the same for the caller": "0.70",
    }
