"""Reads entries for near caches."""

from typing import Final, NamedTuple

from cacheservice.errors import WrongKind
from cacheservice.node.namespaces import NamespacePolicy
from cacheservice.node.operations import CollectionRead, Get, GetOutcome, GetResult, ReadCollection
from cacheservice.node.shard import reading
from cacheservice.node.shard.shard import Shard, outcome_of
from cacheservice.store import created_at, is_collection, load_ms_of, ttl_of

REFRESH_LOADS: Final = 8
"""A copy ends so many load times before its entry. Reads then reach the node, which draws the early refresh.
With 1,000 reads in a load time, one is drawn about seven load times before the expiry."""
REFRESH_PARTS: Final = 4
"""That takes at most one part in so many of the entry's life."""


class Copy(NamedTuple):
    """What a holder may keep of one read."""

    result: GetResult | CollectionRead
    keep_ms: int
    """For how long; 0 for any time."""
    is_exact: bool


def read_copy(shard: Shard, read: Get | ReadCollection, policy: NamespacePolicy, now: int) -> Copy | None:
    """Executes a read whose result may be kept. Returns None, and counts no read, for any other."""
    packed = shard.store.peek(read.key, now)
    outcome = outcome_of(packed, now)
    if outcome is GetOutcome.STALE or (packed is None and shard.is_restoring(read.key)):
        return None
    keep_ms = 0 if packed is None or outcome is GetOutcome.MISS else ttl_of(packed, now)
    if isinstance(read, ReadCollection):
        return _copy_of_collection(shard, read, keep_ms, policy.near_cache, now)
    if (read.lease and outcome is GetOutcome.MISS) or (packed is not None and is_collection(packed)):
        return None
    if packed is not None and keep_ms:
        early_ms = int(REFRESH_LOADS * load_ms_of(packed) * policy.early_refresh)
        keep_ms -= min(early_ms, (now - created_at(packed) + keep_ms) // REFRESH_PARTS)
        if keep_ms <= 0:
            return None
    result = reading.get(shard, Get(read.key))
    result.held_bytes = 0  # It could disclose other callers' values.
    return Copy(result, keep_ms, policy.near_cache) if result.outcome is outcome else None


def _copy_of_collection(
    shard: Shard, read: ReadCollection, keep_ms: int, is_exact: bool, now: int
) -> Copy | None:
    if read.others or read.join is not None or read.in_loader:
        return None
    read.for_copy = True
    try:
        result = reading.read_collection(shard, read, now)
    except WrongKind:
        return None
    return Copy(result, result.copy_ttl_ms or keep_ms, is_exact)
