"""Gives a new entry its times, by the policy of its namespace."""

from typing import Final

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Entry

LOADED_TTL_JITTER: Final = 0.1
"""Values that a cold start has loaded within minutes expire over hours."""


def new_entry(
    shard: Shard,
    key: str,
    value: bytes,
    version: int,
    now: int,
    ttl_ms: int,
    stale_ms: int,
    load_ms: int = 0,
    tags: tuple[str, ...] = (),
    stale_if_error_ms: int = 0,
    absent: bool = False,
    token: bytes = b"",
) -> Entry:
    """Returns the entry for a value that is written now; the arguments are those of Set."""
    expires, stale_ms = expiry_times(shard, key, ttl_ms, stale_ms, now)
    if absent:
        stale_ms = stale_if_error_ms = 0
    entry = Entry(value, version, now, expires, stale_ms, load_ms, tags, stale_if_error_ms, absent)
    shard.loading.add_load_times(key, entry, token)
    return entry


def next_head(
    shard: Shard,
    key: str,
    old: Entry | None,
    now: int,
    ttl_ms: int = 0,
    renews: bool = False,
    tags: tuple[str, ...] = (),
    token: bytes = b"",
) -> Entry:
    """Returns the entry, without value and version, for an edit of `old`; None stands for a missing key.

    An existing entry keeps its tags, and its expiry unless the edit `renews` it.
    """
    if token and not ttl_ms and shard.loading.is_load(key, token):
        ttl_ms = loaded_ttl_ms(shard, key)
    expires = expiry_times(shard, key, ttl_ms, 0, now)[0] if old is None or renews else old.expires
    if old is not None:
        return old.successor(now, expires)
    head = Entry(b"", 0, now, expires, tags=tags)
    if token:
        shard.loading.add_load_times(key, head, token)
        head.stale_if_error_ms = 0  # Only a collection is edited with a lease, and none is served stale.
    shard.loading.limit_to_window(key, head, token)
    return head


def loaded_ttl_ms(shard: Shard, key: str) -> int:
    """Returns the time to live to ask for on behalf of a loader that has passed none, or 0."""
    ttl_ms = shard.namespaces.of(key).loaded_ttl_ms
    return ttl_ms - int(ttl_ms * LOADED_TTL_JITTER * shard.random.random()) if ttl_ms else 0


def expiry_times(shard: Shard, key: str, ttl_ms: int, stale_ms: int, now: int) -> tuple[int, int]:
    """Applies the namespace's policy to a write; returns (expiry time, stale_ms)."""
    if not shard.has_no_expiry_policy:
        policy = shard.namespaces.of(key)
        ttl_ms = policy.ttl_ms(ttl_ms, shard.random.random())
        stale_ms = stale_ms or policy.stale_ms
    return now + ttl_ms if ttl_ms else 0, stale_ms


def check_exact_ttl(shard: Shard, key: str, ttl_ms: int, field: str, relation: str) -> None:
    """Raises InvalidArgument unless the namespace allows a time to live that must not be shortened."""
    max_ttl_ms = shard.namespaces.of(key).max_ttl_ms or int(MAX_TTL_SECONDS * 1_000)
    if not 0 < ttl_ms <= max_ttl_ms:
        bound = f"{relation} at most the maximum time to live, {max_ttl_ms / 1_000:.15g} s"
        raise InvalidArgument.of(field, bound, f"{ttl_ms / 1_000:.15g} s")
