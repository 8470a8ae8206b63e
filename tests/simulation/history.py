"""Checks the histories of clients against the promises in docs/consistency.md. Times are in seconds."""

from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any

READ_LEASE_SECONDS = 1.0
UNKNOWN = "unknown"
"""The result of a call that failed. It may have taken effect, but only before its deadline."""


class Violation(AssertionError):
    """The cluster broke a promise."""


class TwoLoaders(Violation):
    """A key was loaded twice at once, which is in order if its lease was dropped for lack of memory."""


@dataclass(slots=True)
class Call:
    """One attempt of a client at an operation on one key."""

    action: str
    argument: Any
    result: Any
    began: float
    ended: float
    """The time of the response, or the deadline if the result is UNKNOWN."""
    route: str = ""
    lease: Call | None = None
    """For the write of a loaded value, the read that got the lease. The value is as old as that read."""
    lease_seconds: float = 0
    """For a read that got the lease, its duration."""

    def __str__(self) -> str:
        argument = "" if self.argument is None else f" {self.argument}"
        return f"[{self.began:.3f}, {self.ended:.3f}] {self.route}: {self.action}{argument} -> {self.result}"


def check_no_resurrection(
    key: str,
    calls: Sequence[Call],
    excused: Sequence[tuple[float, float]],
    is_lost: Callable[[Call], bool] = lambda _: False,
) -> None:
    """Raises Violation if a read returned a value after its replacement had been acknowledged.

    Values must be unique. Reads that begin in one of the `excused` intervals may be stale. A write
    `is_lost` if all nodes that knew of it are.
    """
    writes = [call for call in calls if call.action == "set" and call.result is not False]
    origins = {write.argument: write for write in writes}
    for read in calls:
        if read.action != "get" or read.result in (None, UNKNOWN):
            continue
        origin = origins.get(read.result)
        if origin is None:
            raise Violation(f"{key} has a value that was never stored:\n{read}")
        if any(start <= read.began <= end for start, end in excused):
            continue
        for write in writes:
            is_later = (write.lease or write).began > (origin.lease or origin).ended
            if is_later and write.result is True and write.ended < read.began and not is_lost(write):
                raise Violation(f"{key} was resurrected:\n{origin}\n{write}\n{read}")


def check_shared_values(key: str, calls: Sequence[Call]) -> None:
    """Raises Violation if a waiting caller got the value of a load that began before its call.

    No fault excuses that. A load begins when its caller has received the lease.
    """
    leases = {call.argument: call.lease for call in calls if call.lease}
    for wait in calls:
        if wait.action == "wait" and wait.result is not None:
            lease = leases.get(wait.result)
            if lease is None or lease.ended < wait.began:
                raise Violation(f"{key} gave a waiting caller an older value:\n{lease}\n{wait}")


def check_one_loader(key: str, calls: Sequence[Call], takeovers: Sequence[float] = ()) -> None:
    """Raises Violation if a lease was granted while another had neither expired nor been ended by a write.

    A new primary knows no leases, and the old one may grant some until its read lease ends.
    """
    for one, other in combinations([call for call in calls if call.lease_seconds], 2):
        began, ended = min(one.began, other.began), max(one.ended, other.ended)
        if any(began - READ_LEASE_SECONDS <= time <= ended for time in takeovers):
            continue
        if ended - began < one.lease_seconds - 0.001 and not any(
            call.action in ("set", "edit") and call.began <= ended and call.ended >= began for call in calls
        ):
            raise TwoLoaders(f"{key} had two loaders at once:\n{one}\n{other}")


def check_linearizable(key: str, calls: Sequence[Call]) -> None:
    """Raises Violation unless the calls can have happened one at a time, each within its interval.

    This is the search of Wing and Gong (1993), with the memoization of Lowe (2017).
    """
    # Jobs that nobody has popped are interchangeable, which spares the search their permutations.
    popped = {call.result for call in calls if call.action == "pop"}
    calls = [
        replace(call, argument=0) if call.action == "push" and call.argument not in popped else call
        for call in sorted(calls, key=lambda call: call.began)
    ]
    furthest: tuple[tuple[int, ...], Hashable] = (tuple(range(len(calls))), None)
    stack, seen = [furthest], {furthest}
    while stack:
        pending, state = stack.pop()
        if not pending:
            return
        if len(pending) < len(furthest[0]):
            furthest = pending, state
        for index, after in _steps(calls, pending, state):
            step = tuple(other for other in pending if other != index), after
            if step not in seen:
                seen.add(step)
                if calls[index].result != UNKNOWN or _can_pop_all([calls[each] for each in step[0]], after):
                    stack.append(step)
    pending, state = furthest
    stuck = min(pending, key=lambda index: calls[index].ended)
    context = "\n".join(map(str, calls[max(0, stuck - 6) : stuck + 3]))
    raise Violation(f"{key} is not linearizable: it holds {state}, but {calls[stuck]}, among\n{context}")


def _steps(calls: Sequence[Call], pending: Sequence[int], state: Hashable) -> list[tuple[int, Hashable]]:
    """Returns the pending calls that can come next, each with the state after it; the likeliest last."""
    first_end = min(calls[index].ended for index in pending)
    ready = [index for index in pending if calls[index].began <= first_end]
    likely, unlikely = [], {}
    for index in sorted(ready, key=lambda index: -calls[index].ended):
        call = calls[index]
        after, result = _apply(call, state)
        if call.result == result:
            likely.append((index, after))
        elif call.result == UNKNOWN:
            if after != state:
                # Of equal calls, it suffices to try the one that expires first.
                unlikely[call.action, call.argument] = index, after
            if call.ended == first_end:
                likely.append((index, state))
    return [*unlikely.values(), *likely]


def _can_pop_all(pending: Sequence[Call], queue: Any) -> bool:
    """False if a pending pop can no longer get its job, which is gone, or is ahead of an earlier pop's.

    Without this, a wrong guess about a failed push shows only after all orders of the later failed calls.
    """
    to_come = {call.argument for call in pending if call.action == "push"}
    pops = [call for call in pending if call.action == "pop" and call.result not in (None, UNKNOWN)]
    for pop in pops:
        if pop.result not in to_come:
            places = [place for place, job in enumerate(queue or ()) if job == pop.result]
            earlier = {other.result for other in pops if other.ended < pop.began}
            if not places or not earlier.issubset(queue[: places[-1]]):
                return False
    return True


def _apply(call: Call, state: Any) -> tuple[Hashable, object]:
    """The sequential specification: returns the next state and the result. A missing key is None."""
    match call.action:
        case "get":
            return state, state
        case "set":
            return call.argument, True
        case "swap":
            expected, new = call.argument
            return (new, True) if state == expected else (state, False)
        case "add":
            total = (state or 0) + call.argument
            return total, total
        case "push":
            return (*(state or ()), call.argument), len(state or ()) + 1
        case _:
            assert call.action == "pop"
            return (state[1:], state[0]) if state else (state, None)
