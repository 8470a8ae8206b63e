"""Records the absent nodes that may be running behind a partition, as far as locks depend on them.

A *rival* is a node that a side without a majority misses, and that is neither known to have stopped nor
forgotten. One is enough, however many votes it has: the majority shrinks with its cluster, so a single node
may be all that is left of it. requests/lock_guard.py refuses locks by this record.
"""

from collections.abc import Collection

from cacheservice.node.cluster.configuration import Configuration


def next_rivals(
    last: Configuration,
    next_: Configuration,
    accounted_for: Collection[str],
    silent_seeds: frozenset[str] | None,
    addresses: frozenset[str],
) -> frozenset[str]:
    """Returns `Configuration.rivals` for `next_`. `silent_seeds` is None if the proposer has met all seeds.

    The nodes that are `accounted_for` take part, have stopped, or are being forgotten.
    A seed at one of the members' `addresses` has joined since it was silent.
    """
    placed = next_.volatile
    if not placed.is_minority:
        return frozenset()
    voters, seeds = placed.absent_voters(next_.records), silent_seeds or frozenset()
    if last.term and last.volatile.is_minority and last.processes.items() & next_.processes.items():
        # A node that has stopped stays accounted for: if it starts behind a partition, it has rivals itself.
        voters &= last.rivals | last.members
        earlier = last.rivals.difference(node_id for each in last.volatile.voters for node_id, _ in each)
        if not (earlier and earlier <= addresses):
            seeds = (earlier & seeds - addresses) or earlier  # The proposer may know them by other names.
    # Once a cluster has had a majority, its voters say who is missing.
    lacks_seeds = silent_seeds is not None and not placed.majority_term
    return frozenset(voters).union(seeds if lacks_seeds else ()).difference(accounted_for, addresses)


def next_silent_holders(
    last: Configuration, next_: Configuration, stopped: Collection[str]
) -> frozenset[str]:
    """Returns `Configuration.silent_holders` for `next_`."""
    if next_.given_up is None:
        return frozenset()
    lost = last.volatile.disks.keys() - next_.volatile.disks.keys() if next_.volatile.has_lost_keys() else ()
    return last.silent_holders.union(lost).intersection(next_.given_up.processes).difference(stopped)
