"""Describes a workload, and generates its operations. The same seed gives the same operations."""

from array import array
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import accumulate, islice, repeat
from random import Random
from typing import Literal

from cacheservice.client import Tls
from cacheservice.tools.loadgen.zipf import zipf

GET, SET, DELETE = "get", "set", "delete"
MAX_VALUE_BYTES = 16 * 1024 * 1024

UNKNOWN = -1

LoadOperation = tuple[str, list[str], int, float]
"""Kind, keys, size of each value in bytes, and time to live in seconds."""
_BLOCK = 200
"""Number of keys drawn at a time, which takes some 0.1 ms."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Validated parameters of a benchmark run. Times are in seconds, sizes in bytes."""

    targets: tuple[str, ...]
    callers: int
    """Maximum number of operations in flight, in all processes together."""
    rate: float | None = None
    """Number of operations due per second, in all processes together; None for a closed loop."""
    seconds: float = 10.0
    warm_up: float = 0.0
    processes: int = 1
    keys: int = 100_000
    alpha: float | None = None
    """Exponent of Zipf's law for the popularity of keys; None if all are equally likely."""
    trace: Trace | None = None
    """Recorded requests to repeat, instead of drawing keys, kinds, sizes and times to live at random."""
    mix: tuple[float, float, float] = (1.0, 0.0, 0.0)
    """Weights of gets, sets and deletes."""
    batch: int = 1
    """Number of keys per operation."""
    sizes: tuple[int, int] = (100, 100)
    """Minimum and maximum size of a value; all sizes in between are equally likely."""
    ttl: float = 0.0
    get_or_load: bool = False
    load_seconds: float = 0.0
    """Time that the loader of `get_or_load` waits, like a query to a database."""
    updates: float = 0.0
    """Share of the calls of `get_or_load` before which their row changes in that database."""
    invalidates: bool = True
    """Whether the key of such a row is deleted, as it should be."""
    fill: bool = True
    seed: int = 1
    prefix: str = "bench:"
    routing: Literal["direct", "proxy"] = "direct"
    timeout: float = 1.0
    tls: Tls | None = None


@dataclass(frozen=True, slots=True)
class Share:
    """The part of a plan that one process carries out."""

    plan: Plan
    index: int
    callers: int = field(init=False)

    def __post_init__(self) -> None:
        least, rest = divmod(self.plan.callers, self.plan.processes)
        object.__setattr__(self, "callers", least + (self.index < rest))

    @property
    def interval(self) -> float:
        """Seconds between the operations of this process in an open loop."""
        assert self.plan.rate is not None
        return self.plan.processes / self.plan.rate

    @property
    def offset(self) -> float:
        """Seconds until the first operation is due, so that those of all processes are evenly spaced."""
        return self.interval * self.index / self.plan.processes


@dataclass(frozen=True, slots=True)
class Trace:
    """Recorded requests, in their original order."""

    keys: list[str]
    kinds: list[str]
    sizes: array[int]
    """Size of each value in bytes, or UNKNOWN."""
    ttls: array[float]
    """Time to live in seconds; 0 if the log does not contain it."""

    @classmethod
    def of(cls, requests: Iterable[tuple[str, int | None, float, str]], max_size: int) -> Trace:
        """Creates a trace from the key, size, time to live and kind of each request.

        Raises ValueError if a value has more than `max_size` bytes.
        """
        trace = cls([], [], array("q"), array("d"))
        known: dict[str, str] = {}
        for key, size, ttl, kind in requests:
            if size is not None and size > max_size:
                raise ValueError(f"a value has {size:,} bytes, but at most {max_size:,} are allowed")
            trace.keys.append(known.setdefault(key, key))
            trace.kinds.append(known.setdefault(kind, kind))
            trace.sizes.append(UNKNOWN if size is None else size)
            trace.ttls.append(ttl)
        return trace

    def __len__(self) -> int:
        return len(self.keys)


def operations(share: Share) -> Iterator[LoadOperation]:
    """Yields one load process's operations endlessly, drawn at random or replayed from the access log."""
    plan = share.plan
    rng = Random(f"{plan.seed}/{share.index}")
    return _random_operations(plan, rng) if plan.trace is None else _trace_operations(share, rng)


def entries(share: Share) -> Iterator[tuple[str, int]]:
    """Yields keys and value sizes of the entries that this process writes before the load starts."""
    plan = share.plan
    size = _sizes(plan, Random(f"{plan.seed}/fill/{share.index}"))
    if plan.trace is None:
        for number in range(share.index, plan.keys, plan.processes):
            yield f"{plan.prefix}{number}", size()
        return
    first = dict(zip(reversed(plan.trace.keys), reversed(plan.trace.sizes), strict=True))
    for key in islice(first, share.index, None, plan.processes):
        yield plan.prefix + key, size() if first[key] == UNKNOWN else first[key]


def entry_count(plan: Plan) -> int:
    return plan.keys if plan.trace is None else len(set(plan.trace.keys))


def _random_operations(plan: Plan, rng: Random) -> Iterator[LoadOperation]:
    prefix, batch = plan.prefix, plan.batch
    number, size = _numbers(plan, rng), _sizes(plan, rng)
    count = max(1, _BLOCK // batch)
    weights = list(accumulate(plan.mix))
    while True:
        kinds = rng.choices((GET, SET, DELETE), cum_weights=weights, k=count)
        names = [f"{prefix}{number()}" for _ in range(count * batch)]
        keys = [names[first : first + batch] for first in range(0, len(names), batch)]
        sizes = [size() for _ in kinds]
        yield from zip(kinds, keys, sizes, repeat(plan.ttl))


def _trace_operations(share: Share, rng: Random) -> Iterator[LoadOperation]:
    """Yields every n-th request of the log, where n is the number of processes; starts over at its end."""
    plan, trace = share.plan, share.plan.trace
    assert trace is not None
    size = _sizes(plan, rng)
    # With more processes than requests, several processes replay the same request.
    own = range(share.index % len(trace), len(trace), plan.processes)
    while True:
        for row in own:
            logged_size = trace.sizes[row]
            bytes_of_value = size() if logged_size == UNKNOWN else logged_size
            yield (
                trace.kinds[row],
                [plan.prefix + trace.keys[row]],
                bytes_of_value,
                trace.ttls[row] or plan.ttl,
            )


def _numbers(plan: Plan, rng: Random) -> Callable[[], int]:
    if plan.alpha is not None:
        return zipf(plan.keys, plan.alpha, rng)
    random, count = rng.random, plan.keys
    return lambda: int(random() * count)


def _sizes(plan: Plan, rng: Random) -> Callable[[], int]:
    least, most = plan.sizes
    if least == most:
        return lambda: least
    random, count = rng.random, most - least + 1
    return lambda: least + int(random() * count)
