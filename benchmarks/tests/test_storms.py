"""The benchmark of storms still runs."""

from math import inf

import pytest

from benchmarks.demos import storms
from benchmarks.demos.storms_readers import Seen
from benchmarks.demos.storms_run import Trial, run
from benchmarks.demos.storms_scenarios import Scenario


async def test_tasks_and_threads_are_served_under_a_limit() -> None:
    tiny = [Scenario("", "empty", seconds=0.2, warm_up=0, keys=3, deadline=60, threads=n) for n in (0, 2)]

    for seen in await run([Trial(each, "limit", 6) for each in tiny], nodes=1):
        assert {has_failed for _, _, has_failed in seen.reads} == {False}
        assert seen.suggested > 0


def test_all_sides_of_a_starved_run_are_repeated(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def seen(failures: int, lag: float = 0) -> Seen:
        return Seen(others=[(0, 0, number < failures) for number in range(10)], lags=[lag])

    outcomes = [[Seen(suggested=9)], [seen(0), seen(10, lag=inf)], [seen(1), seen(5)]]

    async def replay(*_: object) -> list[Seen]:
        return outcomes.pop(0)

    monkeypatch.setattr(storms, "run", replay)
    storms.print_stories(storms.Runner().measure([Scenario("tiny", sides=("a third", "Valkey"))]))

    assert "| tiny | a third (3) | 10 % | 0.20 |" in capsys.readouterr().out


def test_the_sides_of_a_heavy_scenario_run_one_after_another(monkeypatch: pytest.MonkeyPatch) -> None:
    async def one(trials: list[Trial], _: int) -> list[Seen]:
        assert len(trials) == 1
        return [Seen(suggested=9)]

    monkeypatch.setattr(storms, "run", one)
    [result] = storms.Runner().measure([Scenario("heavy", runs_alone=True)])

    assert tuple(result.runs) == result.scenario.sides
