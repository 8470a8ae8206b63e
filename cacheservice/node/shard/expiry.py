"""Gives a new entry its times, by the policy of its namespace."""

from __future__ import annotations

from cacheservice.errors import (
    InvalidArgument,
)
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.node.shard.shard import Shard
from cacheservice.store import (
    Entry,
)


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
    if shard.leases.may_exist:
        implicit_ms = 0 if token else implicit_load_ms(shard, key)
        load_ms = load_ms or implicit_ms
        if not stale_if_error_ms and (implicit_ms or shard.leases.is_load(key, token)):
            stale_if_error_ms = shard.namespaces.of(key).fallback_ms
    if absent:
        stale_ms = stale_if_error_ms = 0
    return Entry(value, version, now, expires, stale_ms, load_ms, tags, stale_if_error_ms, absent)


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
    expires = expiry_times(shard, key, ttl_ms, 0, now)[0] if old is None or renews else old.expires
    if old is not None:
        return old.successor(now, expires)
    head = Entry(b"", 0, now, expires, tags=tags)
    if token:
        head.load_ms = shard.leases.load_ms(key, token, now)
    limit_to_window(shard, key, head, token)
    return head


def expiry_times(shard: Shard, key: str, ttl_ms: int, stale_ms: int, now: int) -> tuple[int, int]:
    """Applies the namespace's policy to a write; returns (expiry time, stale_ms)."""
    if not shard.has_no_expiry_policy:
        policy = shard.namespaces.of(key)
        ttl_ms = policy.ttl_ms(ttl_ms, shard.random.random())
        stale_ms = stale_ms or policy.stale_ms
    return now + ttl_ms if ttl_ms else 0, stale_ms


def limit_to_window(shard: Shard, key: str, entry: Entry, token: bytes = b"") -> None:
    """Shortens the life of a new entry whose load began in a settle window; see settling.py."""
    # Even a value that is written without a lease may have been loaded.
    began, earlier_ms = entry.created, 0
    if token or shard.namespaces.of(key).load_wait_ms:
        began = shard.leases.began(key, token, began)
        if not token:
            earlier_ms = max(0, shard.settling.unknown_load_ms(key) - (entry.created - began))
    shard.settling.limit(key, entry, began, earlier_ms)


def implicit_load_ms(shard: Shard, key: str) -> int:
    """Returns how long a caller that sends no lease has been loading the key; 0 without `load_wait_ms`."""
    began = shard.leases.running_since(key) if shard.namespaces.of(key).load_wait_ms else []
    return max(1, shard.clock.now_ms() - began[-1]) if began else 0


def check_exact_ttl(shard: Shard, key: str, ttl_ms: int, field: str, relation: str) -> None:
    """Raises InvalidArgument unless the namespace allows a time to live that must not be shortened."""
    max_ttl_ms = shard.namespaces.of(key).max_ttl_ms or int(MAX_TTL_SECONDS * 1_000)
    if not 0 < ttl_ms <= max_ttl_ms:
        bound = f"{relation} at most the maximum time to live, {max_ttl_ms / 1_000:.15g} s"
        raise InvalidArgument.of(field, bound, f"{ttl_ms / 1_000:.15g} s")
