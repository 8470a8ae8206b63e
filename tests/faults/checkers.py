"""Finds operations that contradict each other. verdict.py decides whether a promise forbids them."""

import itertools
import json
import os
import shutil
import subprocess
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.faults.history import ABSENT, DAMAGED, Operation, to_json_lines

NEAR_CACHE_LAG_SECONDS = 2.0
EXPIRY_SLACK_SECONDS = 0.3
LATE_POP_SECONDS = 2.0
"""How long after it has failed a pop may still take an element."""


class Kind(StrEnum):
    """README.md defines each kind."""

    OLD_READ = "old reads"
    MISS = "misses"
    LOST_INCREMENT = "lost increments"
    LOST_ELEMENT = "lost elements"
    DUPLICATE_ELEMENT = "duplicate elements"
    TWO_WINNERS = "two winners"
    TWO_LOADERS = "two loaders"
    UNDONE = "undone writes of the majority"
    EXTRA_INCREMENT = "extra increments"
    EXPIRED_READ = "expired reads"
    DAMAGED_VALUE = "damaged values"
    MISDELIVERY = "misdelivered messages"
    UNREADABLE = "unreadable keys"
    NOT_LINEARIZABLE = "keys not linearizable"
    UNDECIDED = "keys undecided"
    LONG_OUTAGE = "long outages"


class Anomaly(NamedTuple):
    """An operation, and the one that it contradicts if there is a single one."""

    kind: Kind
    operation: Operation
    other: Operation | None = None


def by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    groups = defaultdict(list)
    for op in operations:
        groups[op.key].append(op)
    return groups


def attempted(operations: list[Operation], *actions: str) -> list[Operation]:
    return [op for op in operations if op.action in actions]


def acknowledged(operations: list[Operation], *actions: str) -> list[Operation]:
    return [op for op in attempted(operations, *actions) if op.ok]


def check_register(operations: list[Operation], lag: float = 0) -> Iterator[Anomaly]:
    """Finds reads that ignore a write acknowledged more than `lag` seconds before. Values are unique."""
    writes = attempted(operations, "set", "delete", "invalidate")
    sets = {op.value: op for op in attempted(writes, "set")}
    removals = [op for op in writes if op.action != "set" or op.ttl]
    for read in acknowledged(operations, "get"):
        visible = [op for op in writes if op.settled < read.start - lag]
        if read.value == ABSENT:
            last = max(attempted(visible, "set"), key=lambda op: op.start, default=None)
            if last and not any(op.start < read.end and op.settled > last.start for op in removals):
                yield Anomaly(Kind.MISS, read, last)
        elif (source := sets.get(read.value)) is None:
            yield Anomaly(Kind.DAMAGED_VALUE, read)
        elif successors := [op for op in visible if _follows(op, source)]:
            yield Anomaly(Kind.OLD_READ, read, successors[0])
        elif source.ttl and read.start > source.settled + source.ttl + EXPIRY_SLACK_SECONDS:
            yield Anomaly(Kind.EXPIRED_READ, read, source)


def _follows(later: Operation, earlier: Operation) -> bool:
    return later.start > earlier.settled


def check_counter(operations: list[Operation]) -> Iterator[Anomaly]:
    """An increment was lost if its result was returned again, or exceeds the final count."""
    by_result: dict[int, Operation] = {}
    for op in acknowledged(operations, "incr"):
        if op.value in by_result:
            yield Anomaly(Kind.LOST_INCREMENT, by_result[op.value], op)
        by_result[op.value] = op
    for final in acknowledged(operations, "final"):
        yield from (
            Anomaly(Kind.LOST_INCREMENT, op, final) for op in by_result.values() if op.value > final.value
        )
        yield from [Anomaly(Kind.EXTRA_INCREMENT, final)] * (final.value - len(attempted(operations, "incr")))


def check_collection(operations: list[Operation]) -> Iterator[Anomaly]:
    """Each added element is popped once, or remains. Each failed pop may have taken one."""
    added = {op.value for op in attempted(operations, "add")}
    seen: dict[int, Operation] = {}
    for op in acknowledged(operations, "pop", "final"):
        for element in op.elements:
            if element in seen:
                yield Anomaly(Kind.DUPLICATE_ELEMENT, op, seen[element])
            elif element not in added:
                yield Anomaly(Kind.DAMAGED_VALUE, op)
            seen[element] = op
    failed_pops = sorted(op.end for op in attempted(operations, "pop") if not op.ok)
    for final in acknowledged(operations, "final"):
        for add in (op for op in acknowledged(operations, "add") if op.value not in seen):
            failed_pops = [end for end in failed_pops if end + LATE_POP_SECONDS > add.start]
            if failed_pops:
                del failed_pops[0]
            else:
                yield Anomaly(Kind.LOST_ELEMENT, add, final)


def check_claims(operations: list[Operation]) -> Iterator[Anomaly]:
    """At most one of the writes with the same condition is stored."""
    winners = [op for op in acknowledged(operations, "claim") if op.value]
    return (Anomaly(Kind.TWO_WINNERS, op, winners[0]) for op in winners[1:])


def check_loading(operations: list[Operation]) -> Iterator[Anomaly]:
    """A read is as new as the row was at the last deletion. Loads overlap only if one's lease was revoked."""
    deletions = attempted(operations, "delete")
    for read in (op for op in acknowledged(operations, "get") if op.value != ABSENT):
        if read.value == DAMAGED:
            yield Anomaly(Kind.DAMAGED_VALUE, read)
        elif newer := [op for op in deletions if _follows(read, op) and op.value > read.value]:
            yield Anomaly(Kind.OLD_READ, read, newer[0])
    for first, second in itertools.pairwise(attempted(operations, "query")):
        # A lease is granted some time before its query starts.
        is_revoked = any(op.start < second.start and op.end + 1 > first.start for op in deletions)
        if second.start < first.end and not is_revoked:
            yield Anomaly(Kind.TWO_LOADERS, second, first)


def check_topic(operations: list[Operation]) -> Iterator[Anomaly]:
    """Each subscriber receives each message once and in order, or is told of a gap."""
    published = {op.value: op for op in acknowledged(operations, "publish")}
    for subscription in attempted(operations, "subscribed"):
        events = [op for op in operations if op.client == subscription.client]
        yield from (Anomaly(Kind.MISDELIVERY, op) for op in attempted(events, "ended"))
        received: dict[int, Operation] = {}
        for op in attempted(events, "received"):
            newest = max(received, default=0)
            if op.value in received or (op.value < newest and op.value in published):
                yield Anomaly(Kind.MISDELIVERY, op, received.get(op.value, received[newest]))
            received[op.value] = op
        last_gap = max((op.start for op in attempted(events, "gap", "ended")), default=0)
        for op in published.values():
            if op.value not in received and op.start >= last_gap:
                yield Anomaly(Kind.MISDELIVERY, op)


CHECKERS: dict[str, Callable[[list[Operation]], Iterator[Anomaly]]] = {
    "register": check_register,
    "ttl": check_register,
    "tags": check_register,
    "near": partial(check_register, lag=NEAR_CACHE_LAG_SECONDS),
    "counter": check_counter,
    "queue": check_collection,
    "sorted_set": check_collection,
    "if_absent": check_claims,
    "if_version": check_claims,
    "loading": check_loading,
    "topic": check_topic,
}
"""For each workload, the checker of the operations on one key."""


def find_anomalies(history: list[Operation]) -> Iterator[Anomaly]:
    invalidations = attempted(history, "invalidate")
    for key, operations in by_key(op for op in history if op.workload in CHECKERS).items():
        check = CHECKERS[operations[0].workload]
        yield from check(operations + [op for op in invalidations if key.startswith(op.key)])
    yield from (Anomaly(Kind.UNREADABLE, op) for op in attempted(history, "unreadable"))


def find_outages(history: list[Operation]) -> Iterator[tuple[Operation, Operation]]:
    """Yields the first and last attempt of each probe, which is repeated until a node serves it."""
    for probes in by_key(attempted(history, "probe")).values():
        first = None
        for op in probes:
            first = first or op
            if op.ok or op is probes[-1]:
                yield first, op
                first = None


def find_porcupine() -> str | None:
    tools = Path(__file__).parents[2] / ".tools"
    return shutil.which("porcupine", path=os.pathsep.join([str(tools), *os.get_exec_path()]))


def check_linearizability(history: list[Operation]) -> Iterator[Anomaly]:
    """Yields the last operation of each register, counter and if_absent key that fails porcupine's check."""
    operations = [op for op in history if op.workload in ("register", "counter", "if_absent")]
    output = subprocess.check_output(
        [find_porcupine() or "porcupine"], input=to_json_lines(operations), text=True
    )
    last = {op.key: op for op in operations}
    for key, result in json.loads(output).items():
        if result != "Ok":
            yield Anomaly(Kind.NOT_LINEARIZABLE if result == "Illegal" else Kind.UNDECIDED, last[key])
