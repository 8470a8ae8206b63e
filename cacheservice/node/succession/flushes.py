"""Decides which gradual flushes the next configuration carries. See invalidation/flusher.py for their effect.

A flush begins with a term and gets its `first_version`, so it covers exactly the writes of earlier terms.
Its progress is passed on from the members' monotonic clocks. So a node whose wall clock is wrong can join
without ending it.
"""

from collections.abc import Collection, Iterator, Sequence

from cacheservice.clock import LOGICAL_BITS
from cacheservice.key_filters import prefix_of, tenant_in
from cacheservice.node.cluster.configuration import Configuration, Flush
from cacheservice.node.cluster.messages import Status
from cacheservice.node.memory.budgets import UNRESTRICTED, Budget
from cacheservice.node.tombstones.tombstones import RANGE_TOMBSTONE_MS, RangeKind

MAX_FLUSHES = 64
MAX_PATTERN_BYTES = 16 * 1024
"""With MAX_FLUSHES, limits the flushes of a `_pool`, including those that have recently ended."""
MERGE_FLUSH_MS = 600_000


def next_flushes(
    last: Configuration,
    participants: Collection[Status],
    first_version: int,
    reported: list[Flush],
    *,
    flushes_all: bool = False,
    outdated_below: int = 0,
) -> tuple[Flush, ...]:
    """Returns the flushes of the term that begins at `first_version`.

    `reported` has the `Progress.flushes` of all nodes, since a client may have asked an excluded one.
    With `flushes_all`, a flush of all cached keys begins, which takes MERGE_FLUSH_MS. With
    `outdated_below`, such a flush covers only the entries below that version.
    """
    flushes = list(_continued(last, reported, first_version))
    requests = {flush.request for flush in last.flushes if flush.request}

    def begun(flush: Flush) -> Flush:
        return flush._replace(version=first_version, elapsed_ms=0)

    due = [flush for status in participants for flush in _lost(status, last)]
    due += [Flush(RangeKind.PREFIX, "", MERGE_FLUSH_MS)] if flushes_all else []
    flushes += dict.fromkeys(begun(flush) for flush in due if flush.request not in requests)
    if outdated_below and all(flush.version != outdated_below for flush in flushes):
        flushes.append(Flush(RangeKind.PREFIX, "", MERGE_FLUSH_MS, outdated_below))
    if not _fits(flushes):  # One flush of everything stands for all. Members finish those that they know.
        flushes = [Flush(RangeKind.PREFIX, "", max(flush.over_ms for flush in flushes), first_version)]
    for request in dict.fromkeys(flush.request for flush in reported if not flush.version):
        asked = dict.fromkeys(begun(each) for each in reported if each.request == request)
        if all(each.request != request for each in flushes) and has_room(flushes, list(asked)):
            flushes += asked
    return tuple(flushes)


def has_room(flushes: Sequence[Flush], asked: Sequence[Flush]) -> bool:
    """Whether the `asked` flushes may join the others. Applications share their pool by `Budget.room`."""
    for pool in {_pool(flush) for flush in asked}:
        count, size = Budget("flushes", MAX_FLUSHES), Budget("patterns", MAX_PATTERN_BYTES)
        for flush in (*flushes, *asked):
            if _pool(flush) == pool:
                count.charge(flush.account, 1)
                size.charge(flush.account, len(flush.pattern.encode()))
        accounts = {flush.account for flush in asked if _pool(flush) == pool}
        if any(budget.room(account) < 0 for budget in (count, size) for account in accounts):
            return False
    return True


def _pool(flush: Flush) -> str:
    """Returns the name of the pool whose limits a flush counts towards."""
    # Operators have room of their own. Without an access file, at least flushes of all keys do.
    if flush.account != UNRESTRICTED:
        return "applications"
    if tenant_in(flush.pattern):
        return "tenants"
    return "patterns" if prefix_of(flush.pattern) else "all keys"


def _fits(flushes: Sequence[Flush]) -> bool:
    """Whether a configuration can carry all these flushes."""
    pools = [[flush for flush in flushes if _pool(flush) == pool] for pool in set(map(_pool, flushes))]
    return all(
        len(pool) <= MAX_FLUSHES and sum(len(flush.pattern.encode()) for flush in pool) <= MAX_PATTERN_BYTES
        for pool in pools
    )


def is_carried(flush: Flush) -> bool:
    """Whether the configuration must keep a flush, because a node may still return with covered entries."""
    return flush.elapsed_ms < flush.over_ms + RANGE_TOMBSTONE_MS


def estimated(configuration: Configuration, wall_ms: int) -> list[Flush]:
    """Returns the configuration's flushes with their progress at `wall_ms`, by the wall clock alone.

    It is used if no running node has measured the progress. A flush counts as just ended at most, because the
    nodes must still record its end.
    """
    passed_ms = max(0, wall_ms - (configuration.first_version >> LOGICAL_BITS))
    return [
        flush._replace(elapsed_ms=min(flush.elapsed_ms + passed_ms, flush.over_ms))
        for flush in configuration.flushes
    ]


def _continued(last: Configuration, reported: list[Flush], first_version: int) -> Iterator[Flush]:
    measured: dict[int, int] = {}
    for flush in reported:
        measured[flush.version] = max(flush.elapsed_ms, measured.get(flush.version, 0))
    for flush in estimated(last, first_version >> LOGICAL_BITS):
        current = flush._replace(elapsed_ms=measured.get(flush.version, flush.elapsed_ms))
        if is_carried(current) or last.rebalancing_delay is not None or last.noeviction_holders:
            yield current


def _lost(status: Status, winner: Configuration) -> list[Flush]:
    """Returns the flushes that the node's side began before it lost a partition, which must begin again."""
    own = status.vote.accepted
    since = own.volatile.diverged_at(winner.volatile) if own.flushes else 0
    return [flush for flush in own.flushes if 0 < since <= flush.version]
