"""Prometheus' own parser reads back what is written."""

import asyncio
from time import thread_time_ns

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import ManualClock
from cacheservice.frontends.http.prometheus import info_of, lines_of
from cacheservice.server.telemetry.histograms import DurationHistograms
from cacheservice.server.telemetry.series import POINTS_PER_STEP, Series, by
from cacheservice.util.scheduler import Scheduler
from tests.unit.server.telemetry.fetching import Samples

texts = st.text(st.characters(exclude_categories=["Cs"]), max_size=20)
numbers = st.integers(0, 2**63) | st.floats(allow_nan=False)


def samples_in(series: Series) -> Samples:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        metrics = runner.run(series.metrics(Scheduler(thread_time_ns)))
    return Samples("".join(line for metric in metrics for line in lines_of(metric)))


async def test_the_points_of_one_metric_are_made_in_several_steps() -> None:
    series, scheduler = Series(1, 2), Scheduler(ManualClock().cpu_ns)
    series.gauge("a", "", "", by("name", {str(number): number for number in range(10 * POINTS_PER_STEP)}))
    [metric] = await series.metrics(scheduler)
    assert len(metric.data.data_points) == 10 * POINTS_PER_STEP
    assert scheduler.stats["metrics"].steps == 10


@pytest.mark.slow
@given(st.dictionaries(texts, numbers, min_size=1))
def test_labels_and_numbers_survive(values: dict[str, float]) -> None:
    series = Series(1, 2)
    series.gauge("a.b", "By", 'with "quotes", \\ and\na new line', by("cache.name", values))
    samples = samples_in(series)
    assert samples == {
        ("a_b_bytes", frozenset({("cache_name", name)})): float(value) for name, value in values.items()
    }


def test_names_follow_from_unit_and_kind() -> None:
    series = Series(1, 2)
    series.counter("saved", "s", "", 1.5)
    series.counter("reads", "{read}", "", 2)
    series.gauge("hit", "1", "", 0.5)
    series.gauge("miss.ratio", "1", "", 0.5)
    series.gauge("ready", "", "", 1)
    samples = samples_in(series)
    assert {name: value for (name, _), value in samples.items()} == {
        "saved_seconds_total": 1.5,
        "reads_total": 2,
        "hit_ratio": 0.5,
        "miss_ratio": 0.5,
        "ready": 1,
    }
    assert {name for name, kind in samples.types.items() if kind == "counter"} == {"saved_seconds", "reads"}


@given(st.lists(st.tuples(st.floats(0, 10), st.integers(1, 5))))
def test_histograms_count_what_is_at_most_as_long(measured: list[tuple[float, int]]) -> None:
    durations = DurationHistograms((0.1, 1.0))
    durations.of(("never", "measured"))
    for seconds, weight in measured:
        durations.of(("of", "it")).add(seconds, weight)
    series = Series(1, 2)
    series.histogram("took", "", durations)
    samples = samples_in(series)

    def longest(bound: float) -> int:
        return sum(weight for seconds, weight in measured if seconds <= bound)

    if not measured:
        assert not samples
        return
    buckets = {
        dict(labels)["le"]: value
        for (name, labels), value in samples.items()
        if name == "took_seconds_bucket"
    }
    assert buckets == {"0.1": longest(0.1), "1.0": longest(1.0), "+Inf": longest(10)}
    assert samples.of("took_seconds_count") == longest(10)


@pytest.mark.slow
def test_the_node_is_described() -> None:
    """Also if the user adds attributes whose names are the same for Prometheus, or none."""
    added = {"service_name": "cacheservice", "1st": "a", "": "b"}
    samples = Samples(info_of({"service.name": "cache", "service.instance.id": "n1", **added}))
    assert list(samples) == [
        (
            "target_info",
            frozenset(
                {("service_name", "cacheservice"), ("service_instance_id", "n1"), ("_1st", "a"), ("_", "b")}
            ),
        )
    ]
