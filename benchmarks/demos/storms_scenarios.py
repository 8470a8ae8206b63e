"""The scenarios of benchmarks.demos.storms. Times are in seconds since the trouble began."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

STATED_LIMIT = 6
"""The max_concurrent_loads of the side "limit"."""
OF_SUGGESTED = {"suggested": 1, "four times": 4, "a third": 1 / 3}
"""The sides whose limit is a multiple of what the nodes suggest."""
SIDES = ("limit", *OF_SUGGESTED, "defaults", "Valkey")


@dataclass(frozen=True)
class Scenario:
    name: str
    trouble: str = ""
    lasts: float = 0
    seconds: float = 40
    warm_up: float = 5
    """Time for which requests are made before the trouble, and not counted."""
    sides: Sequence[str] = ("defaults", *OF_SUGGESTED)
    runs: int = 1
    runs_alone: bool = False
    """Whether its sides run one after another, because each needs the whole machine."""

    # The users
    rate: float = 100
    """Reads a second, at random times, of keys that are equally popular."""
    other_rate: float = 2.5
    """The application's other queries a second. They take the same threads and connections, and no cache."""
    page_rate: float = 0
    """Reads a second of a page that was cached before the trouble, and does not expire."""
    deadline: float = 2
    """When a user leaves. That cancels the request, unless it runs in a thread."""
    leavers: float = 0
    """Fraction of the users that hang up early."""

    # The application
    site: str = ""
    """Django, Go or TypeScript. By default, Python's clients are called without HTTP."""
    clients: int = 4
    threads: int = 0
    """Of each client; 0 for asyncio."""
    keys: int = 625
    namespaces: int = 1
    ttl: float = 60
    loaders: Sequence[Sequence[float]] = ((1, 0.08, 0),)
    """Each kind's weight, its seconds on a core, and its seconds of waiting without a connection."""
    load_timeout: float | None = None
    is_nested: bool = False
    """Whether each loader first reads another key."""
    other_work: float = 0.02

    # The database
    cores: int = 2
    connections: int = 5
    """Size of each client's pool. Django has none, and this is PostgreSQL's max_connections."""

    def has(self, trouble: str, now: float) -> bool:
        return self.trouble == trouble and 0 <= now < self.lasts


_sides = ("limit", "suggested", "defaults", "Valkey")
_story = partial(Scenario, seconds=60, sides=_sides, runs=3, other_rate=1, page_rate=1, cores=1, ttl=300)
_site = partial(_story, rate=20, keys=150, loaders=[(1, 0.2, 0)], other_work=0.2, deadline=4)
_django = partial(_site, site="Django", clients=2, threads=16)
_service = partial(_story, rate=40, keys=300, loaders=[(1, 0.1, 0)], other_work=0.1)
_ten = partial(_service, namespaces=10, clients=3, connections=4)
_asyncio = partial(_ten, sides=("limit", "suggested", "defaults", "Valkey"))
_applications = {
    "Django": partial(_django, connections=100),
    "15 connections": partial(_django, connections=15),
    "ten namespaces": _asyncio,
    "Go": partial(_ten, site="Go", runs=1, sides=("limit", "defaults", "Valkey")),
    "TypeScript": partial(_ten, site="TypeScript", runs=1, sides=("limit", "defaults", "Valkey")),
}
STORIES = [
    *(story(f"{name}, cold start", "empty") for name, story in _applications.items()),
    *(story(f"{name}, outage", "outage", 30) for name, story in _applications.items()),
    _asyncio("ten namespaces, slow database", "slow", 30, ttl=60, other_work=0.02),
]

_hot = partial(Scenario, sides=("defaults", "Valkey"), seconds=20, warm_up=2, clients=3, other_rate=0)
HOT_KEY = _hot("hot key", rate=1_000, keys=1, ttl=2, loaders=[(1, 0, 1 / 8)], deadline=4)

_api = partial(Scenario, rate=20, keys=20_000)
_threads = partial(Scenario, threads=16, connections=16, other_work=0.08)
_quick = [(1, 0.01, 0)]
_workers = partial(Scenario, clients=50, threads=1, runs_alone=True)
HEALTHY = [
    Scenario("as usual"),
    Scenario("60 clients", clients=60, rate=200, other_rate=5, keys=1_250, cores=4),
    Scenario("two loads a second", rate=4, other_rate=0.1, keys=250),
    Scenario("5 ms and 2 s", loaders=[(9, 0.005, 0), (1, 0.005, 2)], deadline=5),
    Scenario("nested", loaders=[(1, 0.04, 0)], is_nested=True),
    Scenario("60 % of the callers hang up", loaders=[(1, 0.005, 1)], leavers=0.6),
    Scenario("cold start that the database bears", "empty", loaders=[(1, 0.005, 0.3)]),
    Scenario("cold start, 5 ms and 2 s", "empty", loaders=[(24, 0.005, 0), (1, 2, 0)], deadline=5),
    Scenario("loads wait 1.2 s longer, for other reasons", "far", 30),
    Scenario("the same with 60 loads a second", "far", 30, keys=10_000, loaders=[(1, 0.005, 0)], cores=8),
    Scenario("one of two shards hangs", "shard", 30),
    Scenario("a job's 500 loads are cancelled", "job", loaders=[(1, 0.001, 1)]),
    Scenario("an API of 0.8 s hangs for 5 s", "hangs", 5, keys=10_000, loaders=[(1, 0.001, 0.8)]),
    _api("an API of 3 s hangs for 10 s", "hangs", 10, loaders=[(1, 0.001, 3)], load_timeout=4, deadline=8),
    _api("five times the traffic to an API", "rush", 30, loaders=[(1, 0.001, 0.8)]),
    _threads("threads, as usual"),
    _threads("threads, database 70 % busy", keys=1_200),
    _threads("threads, bursts of 40 misses", "bursts", 40, loaders=[(1, 0.02, 0)]),
    _threads("threads, beside a job of 32 threads", "crawl", 30),
    _api("threads, a partner hangs", "partner", 30, threads=40, loaders=_quick, load_timeout=2, deadline=5),
    _workers("50 workers, an outage that the database bears", "outage", 30, loaders=_quick),
]
