"""Description of a load, which is sent to the processes that generate it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

from cacheservice.client import Tls
from cacheservice.tools.loadgen.trace import Trace

GET, SET, DELETE = "get", "set", "delete"
MAX_VALUE_BYTES = 16 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class Plan:
    """One load, already validated by its creator. Times are in seconds, sizes in bytes."""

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
