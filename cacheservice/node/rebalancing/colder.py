"""Lets a large entry of a handoff displace colder ones, where free room and spare replicas do not suffice.

The room that is left fits small entries, however cold, but no large one. Nodes keep no time of an entry's
last use, so entries of two nodes are compared by their versions, and by their ranks on their own nodes.
"""

from __future__ import annotations

from itertools import chain, islice

from cacheservice.node.rebalancing.spare_replicas import BYTES_PER_SEGMENT, HOT_DIVISOR, MAX_SEGMENTS
from cacheservice.node.shard.shard import Shard
from cacheservice.store import version_of

LARGE_BYTES = 128 * 1024
"""Size from which an entry is worth a search for colder ones."""
OLDEST_DIVISOR = 10
"""Divisor for the share of the hotter entries that `colder_below` takes for exceptions: the oldest tenth."""


def colder_below(shard: Shard, key: str) -> int:
    """Returns a version below which entries are likely to be colder than the key's.

    That is its own, unless many older entries were read since.
    """
    own = shard.stored_version(key)
    hotter = sorted([version_of(packed) for _, packed in shard.part(key).hotter_than(key)])
    return min(own, hotter[len(hotter) // OLDEST_DIVISOR]) if hotter else own


def displace_colder(shard: Shard, key: str, size: int, below: int) -> bool:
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
    segments = chain(part.walk(start, begin), part.walk(0, begin))
    for _, found in islice(segments, MAX_SEGMENTS + size // BYTES_PER_SEGMENT):
        idle += 1
        for rank, (other, packed) in islice(enumerate(found), _first_cold_rank(found, below), None):
            if version_of(packed) < below and other not in colder and _may_go(shard, other):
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


def _first_cold_rank(found: list[tuple[str, bytes]], below: int) -> int:
    """Skips the entries that outrank many newer ones: however old they are, they are being read."""
    # A few prove nothing, because the handoff adds its colder half at the cold end.
    newer = [rank for rank, (_, packed) in enumerate(found) if version_of(packed) >= below]
    many = len(found) // 2 + 1
    return newer[-many] if len(newer) >= many else 0


def _may_go(shard: Shard, key: str) -> bool:
    policy = shard.namespaces.of(key)
    return not (policy.is_retained or policy.is_strict)
