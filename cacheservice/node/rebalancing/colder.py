"""Lets the entries of a handoff displace colder ones, where free room and spare replicas do not suffice.

When a node leaves a full cluster, its popular entries should stay, and others' unused ones go. The new owner
first drops copies of entries that other nodes hold (spare_replicas.py), and then calls `displace_colder`.

An entry is colder than another if it would be evicted sooner; its rank is its place in that order. Ranks on
two nodes cannot be compared, and nodes keep no time of an entry's last use. But a version tells when it was
written. So an entry displaces only ones that are both older than it and cold on their own node.
`colder_below` on the sender and `oldest_in_use` on the receiver lower that bound if old entries are in use.
"""

from collections.abc import Callable
from itertools import chain, islice

from cacheservice.node.rebalancing.spare_replicas import BYTES_PER_SEGMENT, HOT_DIVISOR, MAX_SEGMENTS
from cacheservice.node.shard.shard import Shard
from cacheservice.store import version_of

LARGE_BYTES = 128 * 1024
"""Size from which an entry is worth a search of its own. Smaller ones share one for each message."""
OLDEST_DIVISOR = 10
"""Divisor for the share of the hotter entries that `colder_below` takes for exceptions: the oldest tenth."""


def colder_below(shard: Shard, key: str) -> int:
    """Returns a version below which entries are likely to be colder than the key's.

    That is its own, unless many older entries were read since.
    """
    own = shard.stored_version(key)
    hotter = sorted([version_of(packed) for _, packed in shard.part(key).hotter_than(key)])
    return min(own, hotter[len(hotter) // OLDEST_DIVISOR]) if hotter else own


def oldest_in_use(shard: Shard, key: str) -> int:
    """Returns the lowest version in a sample of the hotter half of the key's partition, or 0."""
    found = next(shard.part(key).walk_cached(0, 0.0, 0.5))
    return min([version_of(packed) for _, packed in found], default=0)


def displace_colder(shard: Shard, key: str, size: int, below: int, is_primary: Callable[[str], bool]) -> bool:
    """Evicts entries with versions `below`, the coldest first, until `size` bytes fit. Spares the hottest.

    Returns False, and evicts nothing, if there are no such entries, or too few.
    """
    part = shard.part(key)
    if not (below and part.evicts):
        return False
    colder: dict[str, float] = {}
    found_bytes = idle = 0
    # Each search starts elsewhere, so that all segments contribute.
    start, begin = shard.random.getrandbits(64), 1 / HOT_DIVISOR
    segments = chain(part.walk_cached(start, begin, 1.0), part.walk_cached(0, begin, 1.0))
    for found in islice(segments, MAX_SEGMENTS + size // BYTES_PER_SEGMENT):
        idle += 1
        for rank, (other, packed) in reversed(list(enumerate(found))):
            if version_of(packed) >= below:
                # What outranks a newer entry has been read since. Copies may have been added at the cold end.
                if is_primary(other):
                    break
            elif not (other in colder or shard.namespaces.of(other).is_retained or part.promote(other)):
                colder[other], idle = rank / len(found), 0
                found_bytes += part.cost(other, packed)
        # Twice as many as needed leave a choice.
        if idle == MAX_SEGMENTS or (colder and part.has_room(key, size - found_bytes // 2)):
            break
    if not (colder and part.has_room(key, size - found_bytes)):
        return False
    for other in sorted(colder, key=colder.__getitem__, reverse=True):
        if part.has_room(key, size):
            break
        part.evict(other)
    return True
