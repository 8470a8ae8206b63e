"""The promises of regions, checked on two (even seeds) and three (odd seeds) simulated clusters.

`python -m tests.simulation.test_regions KIND SEED` replays a story, and prints its trace and violations.
`python -m tests.simulation.test_regions KIND FIRST END` runs a range of seeds. With `all`, kinds take turns.
"""

import logging
import sys
from collections import Counter
from time import process_time
from unittest.mock import patch

import pytest

from cacheservice.node.tombstones import tombstones
from tests.simulation.history import Violation
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.regions.mutants import MUTANTS
from tests.simulation.regions.story import KINDS, Story
from tests.simulation.virtual_time import run


def kind_of(seed: int) -> str:
    """Lets the kinds take turns, each with two and three regions. The last is expensive, and rare."""
    *usual, rare = KINDS
    return rare if seed % 100 >= 98 else usual[seed // 2 % len(usual)]


async def tell(kind: str, seed: int) -> tuple[Story, list[BaseException]]:
    """Returns a finished story and its violations."""
    life_ms = KINDS[kind].tombstone_seconds * 1_000
    with patch.multiple(tombstones, TOMBSTONE_MS=life_ms, RANGE_TOMBSTONE_MS=life_ms):
        story = Story(KINDS[kind], seed)
        try:
            return story, await story.violations()
        finally:
            for region in story.regions.values():
                region.stop()


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(1, 42, 2), *in_simulation(range(42, 42 + SEEDS))])
def test_promises_hold(seed: int) -> None:
    story, violations = run(tell(kind_of(seed), seed))
    assert not violations, f"{kind_of(seed)} {seed}: {violations[0]!r}"
    if KINDS[kind_of(seed)].plot is Story.long_cut:
        assert any(each.startswith("cut beyond tombstones") for each in story.conditions)


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace() -> None:
    assert run(tell("overflow", 0))[0].trace == run(tell("overflow", 0))[0].trace


def test_each_mutant_names_a_function_and_a_kind_of_story() -> None:
    for rule, mutant in MUTANTS.items():
        assert callable(getattr(mutant.owner, mutant.function, None)), rule
        assert mutant.kind in KINDS, rule


@pytest.mark.simulation
@pytest.mark.parametrize("rule", MUTANTS)
def test_a_story_fails_without_each_safeguard(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fails(seed: int) -> bool:
        return any(isinstance(each, Violation) for each in run(tell(mutant.kind, seed))[1])

    mutant = MUTANTS[rule]
    if is_paused := mutant.kind == "paused":
        # The node must keep its read lease, like one that is cut off, and whose messages are late.
        monkeypatch.setattr("cacheservice.node.node.STALL_MS", 60_000)
    with patch.object(mutant.owner, mutant.function, lambda *_, **__: mutant.result):
        seed = next(filter(fails, range(40)), None)
    assert seed is not None
    assert not (is_paused and fails(seed)), "the safeguard alone suffices"


def main(kind: str, first: int, end: int | None = None) -> bool:
    """Returns whether any story has failed."""
    failures, seeds = 0, range(first, end or first + 1)
    conditions: Counter[str] = Counter()
    for seed in seeds:
        name = kind_of(seed) if kind == "all" else kind
        story, violations = run(tell(name, seed))
        conditions.update(story.conditions)
        failures += bool(violations)
        if end is None:
            print(*story.trace, *map(repr, violations), sep="\n")
        elif violations:
            print(f"{name} {seed}: {violations[0]!r}", flush=True)
    print(*(f"{name}: {count}" for name, count in sorted(conditions.items())), sep="; ")
    print(f"{failures} of {len(seeds)} stories failed, in {process_time():.0f} CPU seconds")
    return failures > 0


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    sys.exit(main(sys.argv[1], *map(int, sys.argv[2:])))
