"""The scenarios of benchmarks.demos.storms. Times are in seconds since the trouble began."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial


@dataclass(frozen=True)
class Scenario:
    name: str
    trouble: str = ""
    lasts: float = 0
    seconds: float = 80
    warm_up: float = 5
    """Time for which requests are made before the trouble, and not counted. An empty cache has none."""
    rate: float = 100
    """Reads a second, at random times, of keys that are equally popular."""
    other_rate: float = 2.5
    """The application's other queries a second. They take the same connections, and no cache."""
    other_work: float = 0.02
    keys: int = 625
    ttl: float = 60
    loaders: Sequence[Sequence[float]] = ((1, 0.08, 0),)
    """Each kind's weight, its seconds on a core, and its seconds of waiting without a connection."""
    cores: int = 2
    clients: int = 4
    connections: int = 5
    """Size of each client's pool."""
    deadline: float = 2
    is_nested: bool = False
    """Whether each loader first reads another key of its namespace."""
    leavers: float = 0
    """Fraction of the callers that hang up early."""

    def has(self, trouble: str, now: float) -> bool:
        return self.trouble == trouble and 0 <= now < self.lasts


_real = partial(Scenario, warm_up=2, cores=1, clients=3, connections=4, deadline=4, other_rate=1)
_story = partial(_real, rate=32, keys=200, loaders=[(1, 1 / 8, 0)], other_work=1 / 8)
STORIES = [
    _story("cold start", "empty", seconds=55),
    _story("outage", "outage", 30, seconds=85),
    _story("slow database", "slow", 30, seconds=75),
]
HOT_KEY = _real("hot key", seconds=20, rate=1_000, keys=1, ttl=2, loaders=[(1, 0, 1 / 8)], other_rate=0)
HEALTHY = [
    Scenario("as usual"),
    Scenario("60 clients", clients=60, rate=200, other_rate=5, keys=1_250, cores=4),
    Scenario("two loads a second", rate=4, other_rate=0.1, keys=250),
    Scenario("5 ms and 2 s", loaders=[(9, 0.005, 0), (1, 0.005, 2)], deadline=5),
    Scenario("nested", loaders=[(1, 0.04, 0)], is_nested=True),
    Scenario("cold start that the database bears", "empty", loaders=[(1, 0.005, 0.3)]),
    Scenario("loads wait 1.2 s longer, for other reasons", "far", 60),
    Scenario("the same with 60 loads a second", "far", 60, keys=10_000, loaders=[(1, 0.005, 0)], cores=8),
    Scenario("60 % of the callers hang up", loaders=[(1, 0.005, 1)], leavers=0.6),
    Scenario("one of two shards hangs for 60 s", "shard", 60),
    Scenario("a job's 500 loads are cancelled", "job", loaders=[(1, 0.001, 1)]),
    Scenario("an API of 0.8 s hangs for 5 s", "hangs", 5, keys=10_000, loaders=[(1, 0.001, 0.8)]),
    Scenario("cold start, 5 ms and 2 s", "empty", loaders=[(24, 0.005, 0), (1, 2, 0)], deadline=5),
]
