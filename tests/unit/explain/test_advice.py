"""Each sentence of advice is checked against a replay in which its change is made."""

from collections.abc import Callable, Iterator
from random import Random

import pytest

from cacheservice.cli.commands.simulation import Simulation
from cacheservice.explain.advice import Advice, advise
from cacheservice.explain.namespaces import CAUSES, merge_namespaces
from cacheservice.node.misses.removals import MissCause
from cacheservice.store import Store
from cacheservice.tools.traces.request import Request
from cacheservice.v1.admin_pb2 import MissCount, NamespaceUsage, VerifiedHits

pytestmark = pytest.mark.slow

REQUESTS = 30_000
MEMORY = 200_000


def reads(keys: int, ttl: float = 0, size: Callable[[int, int], int] = lambda *_: 10) -> Iterator[Request]:
    """`size` gets the key's number, and the request's."""
    random = Random(1)
    for step in range(REQUESTS):
        number = int(keys * random.random() ** 3)
        yield Request(f"product:{number}", size(number, step), ttl, "get")


def replay(requests: Iterator[Request], memory: float = MEMORY) -> tuple[float, dict[str, Advice]]:
    simulation = Simulation(Store(int(memory), curve_rate=1 / 4))
    simulation.run(requests)
    return 1 - simulation.miss_ratio, {each.kind: each for each in advise([simulation.stats()])}


def test_a_longer_time_to_live() -> None:
    before, advice = replay(reads(1_000, ttl=0.5))
    assert advice["ttl"].hit_ratio == pytest.approx(replay(reads(1_000, ttl=5))[0], abs=0.015)
    assert advice["ttl"].hit_ratio > before + 0.2
    assert "of the misses of 'product' are expiries of values that had not changed" in advice["ttl"].text
    assert "memory" not in advice["ttl"].text


@pytest.mark.parametrize("evicts", [pytest.param(False, marks=pytest.mark.soak), True])
def test_a_longer_time_to_live_says_what_memory_it_needs(evicts: bool) -> None:
    memory = MEMORY / 6 if evicts else MEMORY / 2
    advice = replay(reads(5_000, ttl=0.5), memory)[1]["ttl"]
    assert f"and {advice.memory_factor:g} times the memory" in advice.text
    assert ("at least" in advice.text) == evicts
    after = replay(reads(5_000, ttl=5), memory * (advice.memory_factor or 0))[0]
    assert advice.hit_ratio <= after + 0.015
    assert evicts or advice.hit_ratio >= after - 0.015


def test_no_longer_time_to_live_for_values_that_change() -> None:
    assert "ttl" not in replay(reads(1_000, ttl=0.5, size=lambda _, step: step // 500))[1]


def test_advice_predicts_the_hit_ratio_with_more_memory() -> None:
    before, advice = replay(reads(10_000))
    assert advice["memory"].text.startswith("With twice the memory, the overall hit ratio would rise")
    assert advice["memory"].hit_ratio == pytest.approx(replay(reads(10_000), 2 * MEMORY)[0], abs=0.03)
    assert advice["memory"].hit_ratio > before + 0.05


def test_more_memory_would_not_help_a_full_cache() -> None:
    def popular_and_new() -> Iterator[Request]:
        for step, request in enumerate(reads(100)):
            yield request if step % 3 else request._replace(key=f"product:new{step}")

    before, advice = replay(popular_and_new())
    assert advice["memory"].text.startswith("More memory would not help")
    assert replay(popular_and_new(), 2 * MEMORY)[0] == pytest.approx(before, abs=0.005)


def test_a_cache_of_few_entries_gets_only_a_bound() -> None:
    advice = replay(reads(1_000), MEMORY / 20)[1]["memory"]
    assert "at most" in advice.text
    assert advice.hit_ratio == pytest.approx(replay(reads(1_000), 10 * MEMORY)[0])


def test_values_that_are_too_large() -> None:
    def size(number: int, _: int) -> int:
        return 10 if number else MEMORY

    advice = replay(reads(1_000, size=size))[1]["too_large"]
    assert advice.hit_ratio == pytest.approx(replay(reads(1_000, size=size), 2 * MEMORY)[0])


def test_keys_that_are_read_only_once() -> None:
    advice = replay(reads(100_000, ttl=5))[1]["not_seen"]
    assert advice.hit_ratio == pytest.approx(replay(reads(100_000), 100 * MEMORY)[0], abs=0.01)


def test_every_cause_has_words_and_the_rest_is_unknown() -> None:
    assert set(CAUSES) == {cause.name.lower() for cause in MissCause}
    usage = NamespaceUsage(misses=200, miss_causes=[MissCount(cause="invalidated_tag", misses=150)])
    assert merge_namespaces([usage] * 2)[0].describe_misses() == "75 % invalidated by tag, 25 % unknown"


@pytest.mark.parametrize(
    ("verified", "text"),
    [
        (VerifiedHits(current=40_992, stale=8), "99.98 % of 41,000 verified hits were current"),
        (VerifiedHits(current=999_999, stale=1), "99.99990 % of 1,000,000 verified hits were current"),
        (VerifiedHits(current=7), "100 % of 7 verified hits were current"),
        (VerifiedHits(unstable=3), "3 left out, as their values changed between two loads"),
    ],
)
def test_staleness_is_never_rounded_away(verified: VerifiedHits, text: str) -> None:
    assert merge_namespaces([NamespaceUsage(hits=1, verified=verified)])[0].describe_staleness() == text
