"""Decides whether the next term delays rebalancing, so that an absent node needs only what it has missed.

A node that is declared dead, or that stops, loses its vote and leaves the target ring. Under a
`RebalancingDelay`, the handoff that follows is *partial*: it moves only the entries that cannot be loaded
again, and volatile keys keep their placement. Their new owners are *temporary replicas*, which get the
writes. All holders list the keys that are written (rebalancing/missed_keys.py), and their state is sent when
the absent node is back. Elasticsearch's delayed allocation has the same purpose. The rules, as in
tests/model/delayed_rebalancing.pml:

1. Absent nodes are in one failure domain, and no other node depends on their hints. A majority begins the
   delay, while no full handoff runs.
2. Only the process that left returns by the lists, or one that has restored that process's whole state.
3. Anything else ends the delay, and a full handoff follows: time is up, a list is incomplete, a node drains
   or is lost, the ring changes, the sides of a partition merge, an absent node is forgotten, or the nodes
   differ in which entries they retain. After a loss, the absent nodes are given up (returning/given_up.py).

For example, n1 and n2 own a key, and n1 restarts:

    term  members     primary
    8     n1, n2, n3  n1       n1 has been told to stop, and a partial handoff runs
    9     n2, n3      n2       n1 writes its snapshot; writes go to n2 and the temporary replica n3
    10    n1, n2, n3  n2       n1 has restored the snapshot, and gets the keys that it has missed
    11    n1, n2, n3  n1       a partial handoff brings its journaled entries up to date
    12    n1, n2, n3  n1       the delay has ended; n3 drops its copies

Term 10 names the new process, so an older copy of the volume, or a second use of it, causes a full handoff. A
temporary replica lacks the unchanged entries, so it becomes the primary only when all up-to-date owners are
lost.

The delay ends if the keys written meanwhile take over an eighth of `max_memory`. A node receives all its
entries anew if it returns without its snapshot, with a wrong clock, or with settings that place or retain
keys differently.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

from cacheservice.node.cluster.configuration import (
    AbsentNode,
    Configuration,
    MemberRecord,
    Placement,
    RebalancingDelay,
    count_domains,
    dense_ranks,
)
from cacheservice.node.cluster.messages import Status
from cacheservice.ring import RingMember, shared_ring

ENTRIES_PER_MS = 25
"""About the rate at which entries go to other nodes and come back; see docs/benchmarks.md."""
MIN_WAIT_MS = 1_000
"""A silent node that can be replaced in less time is not waited for."""
MAX_WAIT_MS = 600_000


def replacement_ms(entries: int, size: int, bytes_per_second: int) -> int:
    """Returns about how long it takes to replace a node whose entries have `size` bytes, or MAX_WAIT_MS."""
    return min(MAX_WAIT_MS, max(entries // ENTRIES_PER_MS, 1_000 * size // bytes_per_second))


def next_delay(
    last: Configuration,
    draft: Configuration,
    present: Mapping[str, Status],
    ended: Collection[str],
    *,
    is_majority: bool,
) -> RebalancingDelay | None:
    """Returns the delay for `draft`, which has the next term's records and target ring.

    `present` has the statuses of its members, and `ended` the nodes whose processes are known to have ended.
    """
    if any(each.progress.dropped_hints for each in present.values()):
        return None  # Rule 3.
    if last.rebalancing_delay is None and not _is_settled(last):
        return None
    leaving = present.keys() - _ids(draft.target)
    if not all(present[each].restart_ms for each in leaving):
        return None  # Rule 3.
    entering = {node_id: status for node_id, status in present.items() if node_id not in last.records}
    delay = _with_returned(last.rebalancing_delay or RebalancingDelay(draft.term, last.target, {}), entering)
    gone = _gone(last, draft)
    if delay is None or _may_have_hints(last.volatile, gone, delay.absent_nodes):
        return None  # Rules 2 and 1.

    restarting = leaving & _ids(last.target)
    if added := gone | restarting:
        is_cut_short = not gone.isdisjoint(last.members - _ids(last.target))
        if is_cut_short or count_domains(delay.ring, added.union(delay.absent_nodes)) != 1:
            return None  # Rule 3.
        has_crashed = not gone.isdisjoint([*ended, *present])
        leaves_again = not restarting.isdisjoint(delay.absent_nodes)
        if has_crashed or leaves_again or last.may_be_split or not is_majority:
            return None
        delay = _with_absent_nodes(delay, {each: last.records[each] for each in added}, present)
    return delay if delay.wait_ms and _keeps_ring(delay.ring, delay.absent_nodes, draft.target) else None


def has_all_missed_keys(last: Configuration, draft: Configuration, with_lists: Collection[str]) -> bool:
    """Whether nodes are lost during a delay, and each missed key is still listed in a third failure domain.

    The participants `with_lists` are those that have kept running.
    """
    delay, lost = last.rebalancing_delay, last.records.keys() - set(with_lists)
    return (
        delay is not None
        and delay.is_replicated
        and draft.rebalancing_delay is None
        and count_domains(delay.ring, lost) == 1
        and count_domains(delay.ring, lost.union(delay.absent_nodes)) == 2
        and count_domains(delay.ring, _ids(delay.ring)) > 2
        and not _may_have_hints(last.volatile, lost, delay.absent_nodes)
    )


def with_absent_nodes_away(
    placed: Placement, staying: Collection[str], lagging: Collection[str]
) -> Placement:
    """Returns the old placement after a partial handoff. The nodes that leave have sent all their hints."""
    ranks = dense_ranks({each: (each not in staying, each in lagging) for each in placed.ranks})
    return replace(
        placed, disks={each: disk for each, disk in placed.disks.items() if each in staying}, ranks=ranks
    )


def with_entries_of(placed: Placement, caught_up: Mapping[str, MemberRecord]) -> Placement:
    """Returns the old placement in which the entries of absent nodes that have caught up count again."""
    returned = {each: caught_up[each].disk for each in sorted(caught_up.keys() - placed.disks.keys())}
    # A worker that was a temporary replica for another before it left has caught up only on its own keys.
    temporary_replicas = (
        placed.temporary_replicas if _ids(placed.temporary_replicas).isdisjoint(returned) else ()
    )
    return replace(placed, disks={**placed.disks, **returned}, temporary_replicas=temporary_replicas)


def after_handoff(current: Configuration) -> RebalancingDelay | None:
    """Returns what remains of the delay once the handoff has ended; None if all absent nodes are back."""
    delay, staying = current.rebalancing_delay, _ids(current.target)
    if delay is None or staying.issuperset(delay.absent_nodes):
        return None
    leaving = current.records.keys() - staying
    absent_nodes = {
        node_id: each._replace(is_restarting=True) if node_id in leaving else each
        for node_id, each in delay.absent_nodes.items()
    }
    return replace(delay, absent_nodes=absent_nodes)


def _is_settled(last: Configuration) -> bool:
    """Whether hints alone would bring all owners of volatile keys up to date, and each key has several."""
    placed = last.volatile
    is_placed = placed.ring == last.target and placed.disks.keys() == _ids(last.target)
    return is_placed and placed.copies > 1 and not (last.is_moving or any(placed.ranks_after_hints.values()))


def _with_returned(delay: RebalancingDelay, entering: Mapping[str, Status]) -> RebalancingDelay | None:
    """Names the processes with which absent nodes return. Returns None if one does not continue the last."""
    absent_nodes = dict(delay.absent_nodes)
    for node_id in absent_nodes.keys() & entering.keys():
        if not _continues(absent_nodes[node_id], status := entering[node_id]):
            return None
        absent_nodes[node_id] = AbsentNode(status.process, status.disk)
    return replace(delay, absent_nodes=absent_nodes)


def _continues(before: AbsentNode, status: Status) -> bool:
    return status.disk == before.disk and before.process in (status.process, status.resumed_process)


def _gone(last: Configuration, draft: Configuration) -> set[str]:
    """Returns the nodes whose processes are no longer in the records."""
    processes = {(node_id, record.process) for node_id, record in draft.records.items()}
    return {node_id for node_id, record in last.records.items() if (node_id, record.process) not in processes}


def _may_have_hints(placed: Placement, gone: set[str], absent_nodes: Collection[str]) -> bool:
    """Whether a node that is gone may have known of writes that a node in another failure domain lacks."""
    ranks, others = placed.ranks, placed.disks.keys() - gone - set(absent_nodes)
    return not gone <= ranks.keys() or any(
        ranks[each] < ranks[other] and count_domains(placed.ring, {each, other}) > 1
        for each in gone
        for other in others
    )


def _with_absent_nodes(
    delay: RebalancingDelay, records: Mapping[str, MemberRecord], present: Mapping[str, Status]
) -> RebalancingDelay:
    silent_ms = max(each.progress.replacement_ms for each in present.values())
    silent_ms = silent_ms if silent_ms >= MIN_WAIT_MS else 0
    waits_ms = [present[each].restart_ms if each in present else silent_ms for each in records]
    added = {node_id: AbsentNode(record.process, record.disk) for node_id, record in sorted(records.items())}
    return replace(
        delay,
        absent_nodes={**delay.absent_nodes, **added},
        wait_ms=max(delay.wait_ms, *waits_ms),
        is_replicated=False,
    )


def _keeps_ring(
    ring: tuple[RingMember, ...], absent: Collection[str], target: tuple[RingMember, ...]
) -> bool:
    """Whether the target places keys like the old ring without some absent nodes, and loses no key."""
    away = set(absent) - _ids(target)
    before, after = shared_ring(ring), shared_ring(target)
    return (
        _anonymous([each for each in ring if each.node_id not in away]) == _anonymous(target)
        and (before.colocated, before.replication_factor) == (after.colocated, after.replication_factor)
        and before.failure_domain_count > 1
    )


def _anonymous(ring: Collection[RingMember]) -> list[RingMember]:
    """Names each failure domain after one of its nodes, because a pod may return on another machine."""
    names = {each.failure_domain: each.node_id for each in ring if each.failure_domain}
    return [replace(each, failure_domain=names.get(each.failure_domain, each.node_id)) for each in ring]


def _ids(ring: tuple[RingMember, ...]) -> set[str]:
    return {each.node_id for each in ring}
