"""Reads entries on a shard, and asks `Loading` who is to load the missing ones."""

from collections.abc import Sequence
from typing import Final, cast

from cacheservice.node.batches.columns import Reads
from cacheservice.node.batches.response_size import ROW_BYTES, overflowing_positions, popped_bytes
from cacheservice.node.collections.large import large_in
from cacheservice.node.operations import (
    EXCLUSIVE,
    REFRESH_DUE,
    SHORT_FIRST,
    VERIFIES,
    CollectionRead,
    ErrorKind,
    Get,
    GetOutcome,
    GetResult,
    Lease,
    LoadFailure,
    Operation,
    ReadCollection,
    Release,
    ReleaseResult,
    Value,
    WriteCollection,
    is_pop,
)
from cacheservice.node.shard import collections
from cacheservice.node.shard.shard import Shard, outcome_of
from cacheservice.store import (
    VIEWED_BYTES,
    Entry,
    Packed,
    created_at,
    is_collection,
    is_compressed,
    is_fresh_for_loads,
    is_plain,
    load_ms_of,
    pack,
    plain_values,
    split_value,
    ttl_of,
    unpack,
    value_of,
    value_size,
    version_of,
    versions_of,
)

_OMITTED = pack(Entry(b"", 0, 0))
_HIT: Final = int(GetOutcome.HIT)


def get(shard: Shard, operation: Get) -> GetResult:
    """Reads one entry, and grants its lease if that is wanted and due."""
    now = shard.clock.now_ms()
    if operation.in_loader or operation.ticket:
        shard.sweep_key(operation.key, now, is_for_loader=operation.in_loader)
    if operation.ticket:
        return _poll(shard, operation, now)
    packed = shard.store.get(operation.key, now)
    if packed is not None and is_plain(packed):
        result = _result(shard, GetOutcome.HIT, packed, now, operation.known_version)
    else:
        packed = _without_collection(shard, packed)
        outcome, packed, granted, ticket = _classify(
            shard, operation.key, packed, now, wanted=operation.lease, lease_ms=operation.lease_ms
        )
        original = None if packed is None else shard.compression.decompress(packed)
        result = _result(shard, outcome, original, now, operation.known_version)
        if packed is not None and original is not packed:
            result.held_bytes = value_size(packed)
        if operation.lease and outcome is GetOutcome.HIT:
            result.refresh_ms = _refresh_ms(shard, operation.key, packed)
        if isinstance(granted, LoadFailure):
            result.load_failure = granted
        else:
            result.lease = granted
        result.ticket = ticket
    if operation.lease & VERIFIES and shard.verifier.is_on and result.lease is None:
        result.lease = _lease_to_verify(shard, operation.key, packed, operation.lease, now)
    if shard.recent_traffic.sampled(1, now):
        saved_ms = 0 if packed is None or result.lease is not None else load_ms_of(packed)
        shard.recent_traffic.record((operation.key,), (result.outcome,), (saved_ms,), now)
    return result


def _poll(shard: Shard, operation: Get, now: int) -> GetResult:
    """Answers the repeated read of a caller that waits for a load. Statistics count only its first read."""
    packed = _without_collection(shard, shard.store.peek(operation.key, now))
    outcome = outcome_of(packed, now)
    if packed is not None and outcome in (GetOutcome.HIT, GetOutcome.ABSENT):
        return _result(shard, outcome, shard.compression.decompress(packed), now)
    decided = shard.loading.poll(operation, packed is not None, outcome, now)
    if packed is None or decided.outcome is not GetOutcome.STALE:
        decided.served_by = shard.node_id
        return decided
    result = _result(shard, GetOutcome.STALE, shard.compression.decompress(packed), now)
    result.lease, result.load_failure = decided.lease, decided.load_failure
    return result


def _without_collection(shard: Shard, packed: bytes | None) -> bytes | None:
    """Returns the entry, or None in place of an emptied collection. Raises WrongKind for any other."""
    if packed is None or not is_collection(packed):
        return packed
    if error := collections.wrong_kind_error(shard, packed):
        raise error
    return None


def get_many(
    shard: Shard,
    keys: list[str],
    *,
    values_only: bool = False,
    lease: int = 0,
    max_bytes: int = 0,
) -> Reads:
    """Reads the keys like `get` and returns columns, with as many values as fit into one response.

    `max_bytes`, unless 0, is a further limit for the values.
    """
    now = shard.clock.now_ms()
    return _columns(shard, keys, shard.store.get_many(keys, now), now, values_only, lease, max_bytes)


def get_value(shard: Shard, key: str, lease: int) -> bytes | Reads:
    """Reads one key like `get_many` with `values_only`. If that says only "hit", returns just the value."""
    now = shard.clock.now_ms()
    packed = shard.store.get(key, now)
    may_verify = lease & VERIFIES and shard.verifier.is_on and shard.namespaces.of(key).verify
    if packed is None or may_verify or is_compressed(packed):
        return _columns(shard, [key], [packed], now, True, lease)
    horizon = shard.loading.refresh_horizon if lease else 0.0
    if not (is_plain(packed) or is_fresh_for_loads(packed, now, horizon)):
        return _columns(shard, [key], [packed], now, True, lease)
    if shard.recent_traffic.sampled(1, now):
        shard.recent_traffic.record((key,), (_HIT,), (load_ms_of(packed),), now)
    return value_of(Packed(packed))


def _columns(
    shard: Shard,
    keys: list[str],
    stored: list[bytes | None],
    now: int,
    values_only: bool,
    lease: int,
    max_bytes: int = 0,
) -> Reads:
    """Turns the `stored` entries of the keys into columns. Plain hits take no step of their own."""
    size = (ROW_BYTES + shard.compression.max_bytes_saved) * len(stored)
    for entry in stored:
        if entry is not None:
            size += len(entry)
    limit = shard.max_response_bytes
    if max_bytes:
        limit = min(limit, max_bytes + ROW_BYTES * len(stored))
    omitted = _omit_overflow(shard, stored, limit) if size > limit else []
    found = shard.compression.decompress_all(stored)
    plain = plain_values(found)
    reads = Reads([_HIT] * len(found), cast("list[bytes]", plain))
    if not all(plain):
        for row, value in enumerate(plain):
            if value is None:
                found[row] = _read_row(shard, reads, row, keys[row], found[row], lease, now)
    if lease & VERIFIES and shard.verifier.is_on:
        _add_leases_to_verify(shard, reads, keys, found, lease, now)
    if rows := shard.recent_traffic.sampled(len(keys), now):
        _record_rows(shard, reads, keys, found, rows, now)
    if not values_only:
        reads.versions = versions_of(found)
        reads.ttl_ms = [0 if packed is None else ttl_of(packed, now) for packed in found]
        if lease:
            reads.refresh_ms = [_refresh_ms(shard, key, found[row]) for row, key in enumerate(keys)]
    if omitted:
        reads.leave_out(omitted)
    return reads


def _read_row(
    shard: Shard, reads: Reads, row: int, key: str, packed: Packed | None, lease: int, now: int
) -> Packed | None:
    """Fills in the row of a key whose entry is missing or not plain. Returns the entry if it is served."""
    reads.values[row] = b""
    if packed and is_fresh_for_loads(packed, now, shard.loading.refresh_horizon if lease else 0.0):
        reads.values[row] = value_of(packed)
        return packed
    if packed and is_collection(packed):
        if error := collections.wrong_kind_error(shard, packed):
            reads.outcomes[row], reads.errors[row] = 0, error
            return None
        packed = None
    reads.outcomes[row], usable, granted, ticket = _classify(shard, key, packed, now, wanted=lease)
    if isinstance(granted, LoadFailure):
        reads.load_failures[row] = granted
    elif granted:
        reads.leases[row] = granted
    if usable is not None:
        reads.values[row] = value_of(packed)
        return packed
    if lease:
        reads.tickets[row] = ticket
    return None


def _add_leases_to_verify(
    shard: Shard, reads: Reads, keys: list[str], served: list[Packed | None], lease: int, now: int
) -> None:
    for row, key in enumerate(keys):
        may_verify = row not in reads.leases and served[row] is not _OMITTED
        if may_verify and (granted := _lease_to_verify(shard, key, served[row], lease, now)):
            reads.leases[row] = granted


def _record_rows(
    shard: Shard, reads: Reads, keys: list[str], served: list[Packed | None], rows: Sequence[int], now: int
) -> None:
    """Adds the sampled `rows` to the statistics of traffic."""
    # A caller that gets a lease loads the value anyway, so its hit saves no time.
    saved_ms = [
        0 if (packed := served[row]) is None or row in reads.leases else load_ms_of(packed) for row in rows
    ]
    outcomes = [reads.outcomes[row] for row in rows]
    shard.recent_traffic.record([keys[row] for row in rows], outcomes, saved_ms, now)


def read_fresh(shard: Shard, key: str, now: int) -> bytes | None:
    """Returns the key's entry as stored, unless it is stale or negative. Counts as a use."""
    packed = shard.store.get(key, now)
    if packed is not None and outcome_of(packed, now) is not GetOutcome.HIT:
        shard.store.recount_as_miss(key)
        packed = None
    return packed


def sizes(shard: Shard, operations: Sequence[Operation]) -> list[int]:
    """Returns approximately how many bytes each of the operations would read, at most."""
    now = shard.clock.now_ms()
    found = [
        shard.store.peek(each.key, now) if isinstance(each, (Get, Release)) or is_pop(each) else None
        for each in operations
    ]
    sizes = shard.compression.sizes(found)
    for row, each in enumerate(operations):
        if isinstance(each, WriteCollection) and each.is_pop:
            if (packed := found[row]) is not None and (contents := large_in(packed)) is not None:
                sizes[row] = popped_bytes(each, contents.rows)
            sizes[row] = max(sizes[row], shard.completions.size_of(each.key, each.request_id))
        elif isinstance(each, Get) and each.ticket:
            sizes[row] = max(sizes[row], shard.loading.shared_bytes(each))
    return sizes


def read_collection(shard: Shard, operation: ReadCollection, now: int) -> CollectionRead:
    if operation.others:
        shard.colocation.check_together(operation.key, operation.others)
        shard.namespaces.check_same_guarantee(operation.key, operation.others)
    if operation.in_loader:
        for key in (operation.key, *operation.others):
            shard.sweep_key(key, now, is_for_loader=True)
    result = collections.read(shard, operation, now)
    if shard.recent_traffic.sampled(1, now):
        outcome = GetOutcome.HIT if result.found else GetOutcome.MISS
        shard.recent_traffic.record((operation.key,), (outcome,), (0,), now)
    return result


def release(shard: Shard, operation: Release) -> ReleaseResult:
    key = operation.key
    now = shard.clock.now_ms()
    if operation.uncached is not None:
        shard.recent_traffic.record_uncached(key, operation.uncached, now)
        return ReleaseResult(False)
    if operation.too_large:
        shard.observer.refused(key)
    is_verification = shard.verifier.has_granted(key, operation.lease_token)
    released = shard.loading.release(operation, is_verification=is_verification)
    packed = shard.store.peek(key, now)
    if operation.verification is not None:
        if shard.verifier.report(key, operation.lease_token, operation.verification, now) and packed:
            return ReleaseResult(released, None, version_of(packed), now - created_at(packed))
        return ReleaseResult(released)
    if packed is not None and is_collection(packed):
        packed = None
    outcome = outcome_of(packed, now)
    if operation.error:
        is_fresh = outcome in (GetOutcome.HIT, GetOutcome.ABSENT)
        if operation.error_kind is ErrorKind.ANSWER or (
            operation.error_kind is ErrorKind.OTHER and not is_fresh
        ):
            return ReleaseResult(released)
        outcome = outcome if is_fresh else GetOutcome.STALE
    if packed is None or outcome is GetOutcome.MISS:
        return ReleaseResult(released)
    return ReleaseResult(released, _result(shard, outcome, shard.compression.decompress(packed), now))


def _omit_overflow(shard: Shard, found: list[bytes | None], max_bytes: int) -> list[int]:
    """Replaces entries that do not fit into one response by an empty one, before they are copied; returns
    their positions."""
    omitted = overflowing_positions(shard.compression.sizes(found), max_bytes)
    for row in omitted:
        found[row] = _OMITTED
    return omitted


def _classify(
    shard: Shard, key: str, packed: bytes | None, now: int, *, wanted: int, lease_ms: int = 0
) -> tuple[GetOutcome, bytes | None, Lease | LoadFailure | None, int]:
    """Classifies a read of `packed`, and grants a lease if one is `wanted` (see Get.lease) and due.

    Returns the outcome, the entry if it may be served, and the rest of what `Loading.read` returns.
    """
    outcome, ticket = outcome_of(packed, now), 0
    granted: Lease | LoadFailure | None = None
    if wanted:
        outcome, granted, ticket = shard.loading.read(key, packed, outcome, now, wanted, lease_ms)
    if packed is not None and outcome is GetOutcome.MISS:
        shard.store.recount_as_miss(key)
        packed = None
    return outcome, packed, granted, ticket


def _refresh_ms(shard: Shard, key: str, packed: bytes | None) -> int:
    load_ms = 0 if packed is None else load_ms_of(packed)
    return int(load_ms * shard.namespaces.of(key).early_refresh) if load_ms else 0


def _fresh_value(shard: Shard, key: str, now: int) -> bytes | None:
    packed = shard.store.peek(key, now)
    if packed is None or is_collection(packed):
        return None
    return packed if outcome_of(packed, now) in (GetOutcome.HIT, GetOutcome.ABSENT) else None


def misses_of(shard: Shard, operations: Sequence[Operation]) -> list[tuple[Get, bool]]:
    """Returns the reads that want a lease and find no fresh entry, and whether each finds another."""
    now = shard.clock.now_ms()
    return [
        (each, shard.holds(each.key))
        for each in operations
        if isinstance(each, Get) and each.lease and _fresh_value(shard, each.key, now) is None
    ]


def misses_among(shard: Shard, keys: list[str], wanted: int) -> list[tuple[Get, bool]]:
    """Returns `misses_of` reads of the keys. Hits cost only a lookup."""
    now = shard.clock.now_ms()
    missing = [key for key in keys if _fresh_value(shard, key, now) is None]
    return [(Get(key, lease=wanted), shard.holds(key)) for key in missing]


def are_far_from_loads(shard: Shard, keys: list[str], wanted: int) -> bool:
    """Whether reading the keys could not end in a lease, whatever is drawn."""
    if wanted & EXCLUSIVE or (wanted & VERIFIES and shard.verifier.is_on):
        return False
    now = shard.clock.now_ms()
    for key in keys:
        packed = _fresh_value(shard, key, now)
        if packed is None or shard.loading.is_due_early(key, packed, now, REFRESH_DUE):
            return False
    return True


def draw_refresh(shard: Shard, operation: Get) -> None:
    """On a replica, sets REFRESH_DUE as often as the primary would grant an early refresh."""
    now = shard.clock.now_ms()
    packed = _fresh_value(shard, operation.key, now)
    if packed is not None and shard.loading.is_due_early(operation.key, packed, now, 0):
        operation.lease |= REFRESH_DUE


def needs_lease(shard: Shard, operation: Get) -> bool:
    """Whether a replica must leave a read that asks for the lease to the primary."""
    is_due = operation.lease & REFRESH_DUE > 0
    return is_due or _fresh_value(shard, operation.key, shard.clock.now_ms()) is None


def _lease_to_verify(shard: Shard, key: str, packed: bytes | None, wanted: int, now: int) -> Lease | None:
    if packed is None or outcome_of(packed, now) not in (GetOutcome.HIT, GetOutcome.ABSENT):
        return None
    return shard.verifier.lease_for(key, packed, wanted & SHORT_FIRST > 0, now)


def _result(
    shard: Shard, outcome: GetOutcome, packed: Packed | None, now: int, known_version: int = 0
) -> GetResult:
    if packed is None:
        return GetResult(outcome, served_by=shard.node_id)
    if not known_version and len(packed) < VIEWED_BYTES and is_plain(packed):
        ttl_ms, age_ms = ttl_of(packed, now), now - created_at(packed)
        return GetResult(outcome, value_of(packed), version_of(packed), ttl_ms, age_ms, shard.node_id)
    value: Value = b""
    if len(packed) >= VIEWED_BYTES:
        packed, value = split_value(packed)
    entry = unpack(packed)
    return GetResult(
        outcome,
        b"" if entry.version == known_version else value or entry.value,
        entry.version,
        entry.expires - now if entry.expires > now else 0,
        now - entry.created,
        shard.node_id,
    )
