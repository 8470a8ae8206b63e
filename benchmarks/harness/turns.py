"""Compares one call on several systems, in short turns, so that the machine's other work meets all alike."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import chain, cycle, islice
from statistics import median
from typing import Any, NamedTuple

from benchmarks.harness.servers import cpu_seconds

SHARED_KEYS = 128
"""Keys of repeatable calls. Enough that concurrent callers have different ones, and share no reads."""
_WARM_UP_CALLS = 64

Call = Callable[[Any, str], Any]
"""Takes a client and a key. Returns the result, or an awaitable of it if the client is one for asyncio."""
Callers = Callable[[Sequence[str]], Awaitable[list[Any]]]
"""Makes one call for each key, and returns the results."""


@dataclass(frozen=True)
class System:
    """One side of a comparison."""

    callers: Callers
    prepare: Callable[[Sequence[str]], Awaitable[None]]
    """Puts the keys into the state that the call needs. Not timed."""
    has_worked: Callable[[Any], bool]
    """Checks each result. Not timed."""
    processes: Sequence[int]
    """The ids of its servers' processes."""


class Turn(NamedTuple):
    """Calls a second, and CPU time per call in microseconds."""

    rate: float
    client_cpu: float
    server_cpu: float


def threads(count: int, call: Call, client: Any) -> Callers:
    """Returns blocking callers. A single one runs in the calling thread."""

    def caller(keys: Sequence[str]) -> list[Any]:
        return [call(client, key) for key in keys]

    async def run(keys: Sequence[str]) -> list[Any]:
        if count == 1:
            return caller(keys)
        with ThreadPoolExecutor(count) as pool:
            return [*chain(*pool.map(caller, (keys[first::count] for first in range(count))))]

    return run


def tasks(count: int, call: Call, client: Any) -> Callers:
    """Returns asyncio callers, each of which calls again as soon as it has its result."""

    async def caller(keys: Sequence[str]) -> list[Any]:
        return [await call(client, key) for key in keys]

    async def run(keys: Sequence[str]) -> list[Any]:
        return [*chain(*await asyncio.gather(*(caller(keys[first::count]) for first in range(count))))]

    return run


async def alternate(
    takers: Sequence[Callable[[int], Awaitable[Turn]]], rounds: int, seconds: float, *, first: int, least: int
) -> list[list[Turn]]:
    """Returns the turns of each of the `takers`, which make as many calls as they are asked for.

    A taker's first turn has `first` calls. The others take about `seconds`, but have at least `least` calls.
    The order is reversed in every other round.
    """
    seen = [(take, [await take(first)]) for take in takers]
    for number in range(1, rounds):
        for take, turns in reversed(seen) if number % 2 else seen:
            turns.append(await take(max(least, round(turns[-1].rate * seconds))))
    return [turns for _, turns in seen]


async def take_turns(
    systems: Sequence[System], rounds: int, seconds: float, *, is_repeatable: bool
) -> list[list[Turn]]:
    """Returns the turns of each system, of about `seconds` each, after a warm-up.

    Unless the call `is_repeatable` on a key, as a pop is not, each call gets a newly prepared key.
    Raises RuntimeError if a call has not done its work.
    """
    takers = [partial(_turn, system, is_repeatable=is_repeatable) for system in systems]
    for system, take in zip(systems, takers, strict=True):
        if is_repeatable:
            await system.prepare(_keys(SHARED_KEYS))
        await take(_WARM_UP_CALLS)  # Opens the connections.
    seen = await alternate(takers, rounds + 1, seconds, first=_WARM_UP_CALLS, least=_WARM_UP_CALLS)
    return [turns[1:] for turns in seen]


def _keys(count: int) -> list[str]:
    return [f"user:{number:08d}" for number in range(count)]


async def _turn(system: System, calls: int, *, is_repeatable: bool) -> Turn:
    if is_repeatable:
        keys = list(islice(cycle(_keys(SHARED_KEYS)), calls))
    else:
        keys = _keys(calls)
        await system.prepare(keys)
    await asyncio.sleep(0)  # Blocking callers would otherwise starve the timers of asyncio clients.
    clocks = (time.perf_counter, time.process_time, partial(cpu_seconds, system.processes))
    before = [clock() for clock in clocks]
    results = await system.callers(keys)
    elapsed, client, server = (clock() - then for clock, then in zip(clocks, before, strict=True))
    for result in results:
        if not system.has_worked(result):
            raise RuntimeError(f"a call has not done its work: it returned {result!r:.200}")
    return Turn(calls / elapsed, client * 1e6 / calls, server * 1e6 / calls)


def ratio(ours: Sequence[Turn], theirs: Sequence[Turn]) -> float:
    """Returns the median of the rounds' ratios of rates."""
    return median(our.rate / their.rate for our, their in zip(ours, theirs, strict=True))


COLUMNS = ("ratio", "calls a second", "client CPU, µs", "server CPU, µs")


def cells(ours: Sequence[Turn], theirs: Sequence[Turn]) -> list[str]:
    """Returns the COLUMNS: the ratio, and medians in the form "ours / theirs"."""
    medians = (map(median, zip(*turns, strict=True)) for turns in (ours, theirs))
    pairs = (f"{our:,.0f} / {their:,.0f}" for our, their in zip(*medians, strict=True))
    return [f"{ratio(ours, theirs):.2f}", *pairs]


def print_header(title: str, *columns: str) -> None:
    """Begins a Markdown table."""
    print(f"\n### {title}\n")
    print_row(*columns)
    print("|---" * len(columns) + "|")


def print_row(*texts: str) -> None:
    print("|", " | ".join(texts), "|", flush=True)
