"""The entries of a single node: conditions, versions, time to live, leases and tombstones."""

from __future__ import annotations

from asyncio import Task
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final, cast

from cacheservice.clock import Clock, HybridLogicalClock
from cacheservice.errors import (
    CacheServiceError,
    InvalidArgument,
    NamespaceFull,
    Overloaded,
    ResourceExhausted,
    WrongKind,
)
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.node.budgets import Budgets
from cacheservice.node.collections.edit import Edit, Part, Patch
from cacheservice.node.collections.encoding import (
    HASH,
    check_count,
    check_size,
    count_in,
    has_expiring_fields,
    kind_at,
    wrong_kind,
)
from cacheservice.node.collections.hashes import PackedHash
from cacheservice.node.collections.stored import (
    NO_IDS,
    StoredCollection,
    expire_with_fields,
    ids_only_entry,
    own_expiry,
    start_of,
)
from cacheservice.node.counters import added, format_integer
from cacheservice.node.operations import (
    ABSENCE,
    CHECK,
    SHORT_FIRST,
    TO_LOAD,
    Change,
    CollectionOutcome,
    CollectionRead,
    CollectionWritten,
    Delete,
    DeleteOutcome,
    DeleteResult,
    Get,
    GetOutcome,
    GetResult,
    Increment,
    IncrementResult,
    KeyWrite,
    Lease,
    LoadFailure,
    NotStored,
    Operation,
    RateLimit,
    RateLimitResult,
    ReadCollection,
    Release,
    ReleaseResult,
    Renew,
    RenewResult,
    Set,
    SetResult,
    Success,
    Touch,
    TouchResult,
    Transaction,
    Value,
    Write,
    WriteCollection,
    is_idempotent,
    is_write,
)
from cacheservice.node.rate_limits import Bucket, refill_ms, take_tokens
from cacheservice.node.shard.absences import Absences
from cacheservice.node.shard.changes import ChangeFeed
from cacheservice.node.shard.columns import Errors, Reads, Row
from cacheservice.node.shard.completions import Completions, as_retried, pack_result, unpack_result
from cacheservice.node.shard.compression import Compression
from cacheservice.node.shard.intents import WriteIntents
from cacheservice.node.shard.journal import NOT_DURABLE, DurableTags, Journal
from cacheservice.node.shard.leases import EARLIEST_LOADS, Leases, LoadLimits, version_in
from cacheservice.node.shard.namespaces import Guarantee, Namespaces
from cacheservice.node.shard.origins import Origins
from cacheservice.node.shard.response_size import MAX_RESPONSE_BYTES, ROW_BYTES, is_pop, overflowing_positions
from cacheservice.node.shard.settling import Settling
from cacheservice.node.shard.stats.hot_keys import HOT_MS, HotKeyDetector
from cacheservice.node.shard.stats.hourly_reads import HourlyReads
from cacheservice.node.shard.stats.traffic import DELETE, WRITE, Traffic, TrafficCounters
from cacheservice.node.shard.tombstones import FLUSHED_KINDS, Fence, Fences, Tombstones
from cacheservice.node.shard.unconfirmed import Unconfirmed
from cacheservice.store import (
    VIEWED_BYTES,
    CompressedEntry,
    Entry,
    Freshness,
    Packed,
    PartitionedStore,
    Store,
    dead_before,
    freshness,
    is_absent,
    is_collection,
    is_fresh_for_loads,
    is_plain,
    is_provisional,
    load_ms_of,
    origin_of,
    pack,
    plain_values,
    split_value,
    stored_values,
    tags_of,
    ttl_of,
    unpack,
    value_of,
    value_size,
    value_start,
    version_of,
    versions_of,
)
from cacheservice.store.bounds import MAX_LENT

MAX_COLLECTION_BYTES: Final = 1024 * 1024
"""Default maximum size of a collection, in bytes."""
_OMITTED = pack(Entry(b"", 0, 0))
_NO_ID_PARTS: Final[list[Part]] = [NO_IDS]
_HIT: Final = int(GetOutcome.HIT)
_CUT_BYTES: Final = 256
"""Longer than the value of any counter or rate limit."""


class Shard:
    """The entries of this node: applies operations as a primary, and merges changes as a replica.

    Every method is synchronous, and so atomic on the event loop.
    """

    def __init__(
        self,
        node_id: str,
        store: Store | PartitionedStore,
        clock: Clock,
        namespaces: Namespaces,
        random: Random,
        max_response_bytes: int = MAX_RESPONSE_BYTES,
        max_collection_bytes: int = MAX_COLLECTION_BYTES,
        compression: Compression | None = None,
        budgets: Budgets | None = None,
        max_value_bytes: int = MAX_RESPONSE_BYTES,
    ) -> None:
        """`max_response_bytes` limits the size of the values in one response."""
        self.store = store
        self.compression = compression or Compression(store, namespaces)
        """Decompresses stored entries. Version, times and tags can be read without it."""
        self.budgets = budgets or Budgets()
        self.fences = Fences(clock, self.budgets, namespaces)
        self.origins = Origins(store, clock, self.fences, namespaces)
        self.durable_tags = DurableTags()
        self.running_sweeps: dict[Task[int], list[Fence]] = {}
        """The fences whose entries the store may still hold, by the task that removes them."""
        self.leases = Leases(clock, random, self.budgets)
        self.tombstones = Tombstones(clock, self.budgets)
        self.absences = Absences(self.budgets)
        self.settling = Settling(clock, namespaces)
        self.completions = Completions(clock.now_ms(), self.budgets)
        self.unconfirmed = Unconfirmed(node_id, self.stored_bytes)
        self.changes = ChangeFeed()
        self.journal: Journal | None = None
        """Buffers the shard's changes for the disk; None unless a namespace has a journal."""
        self.intents: WriteIntents | None = None
        """Records which entries on the disk are outdated; None without a data_dir."""
        self.makes_deltas = True
        """Whether changes come with a `Change.delta`, which only replicas need."""
        self._clock = clock
        self._versions = HybridLogicalClock(clock)
        self.term = 0
        self.max_response_bytes = max_response_bytes
        self.max_collection_bytes = max_collection_bytes
        self.max_value_bytes = max_value_bytes
        self.random = random
        self._node_id = node_id
        self.namespaces = namespaces
        self.has_strict = namespaces.any_strict
        for name, policy in [("", namespaces.default), *namespaces.by_name.items()]:
            if policy.is_strict:
                self._part(f"{name}:").evicts = False
        # Strict entries need all their copies, also on fewer nodes than they were written to.
        strict = [part for part in store.parts.values() if not part.evicts]
        lendable = MAX_LENT * sum([part.max_bytes for part in store.parts.values() if part.evicts])
        for part in strict:
            part.credit = int(lendable / len(strict))
        self.load_limits = LoadLimits(namespaces)
        self._has_no_expiry_policy = namespaces.has_no_expiry_policy
        self._max_early_refresh = namespaces.max_early_refresh
        self._collections = Collections(
            self,
            clock,
            random,
            max_collection_bytes,
            lambda key, ttl, now: self.expiry_times(key, ttl, 0, now)[0],
        )
        self._hot = HotKeyDetector(clock.now_ms(), lambda key: not namespaces.of(key).is_strict)
        self._hourly_reads = HourlyReads(clock.now_ms())
        self._traffic = Traffic(namespaces.by_name, random, clock.now_ms(), self._hot, self._hourly_reads)

    def begin_journal(self) -> Journal:
        """Records all further changes in a new `journal`, and returns it."""
        journal = self.journal = Journal(self._node_id, self.namespaces, self.durable_tags)
        self.report_evictions(journal.missed)
        return journal

    def report_evictions(self, on_evict: Callable[[str], None]) -> None:
        """Sets `Store.on_evict` for the partitions that have keys with `journal = "write"`."""
        for name in ("", *self.namespaces.by_name):
            if self.namespaces.awaits_disk(f"{name}:"):
                self._part(f"{name}:").on_evict = on_evict

    def get(self, operation: Get) -> GetResult:
        now = self._clock.now_ms()
        packed = self.store.get(operation.key, now)
        if packed is not None and is_plain(packed):
            result = self._result(GetOutcome.HIT, packed, now, operation.known_version)
        else:
            if packed is not None and is_collection(packed):
                if error := self._collections.wrong_kind_error(packed):
                    raise error
                packed = None
            outcome, packed, granted = self._classify(operation.key, packed, now, wanted=operation.lease)
            original = None if packed is None else self.compression.decompress(packed)
            result = self._result(outcome, original, now, operation.known_version)
            if packed is not None and original is not packed:
                result.held_bytes = value_size(packed)
            if isinstance(granted, LoadFailure):
                result.load_failure = granted
            else:
                result.lease = granted
        if self._traffic.sampled(1, now):
            saved_ms = 0 if packed is None or result.lease is not None else load_ms_of(packed)
            self._traffic.record((operation.key,), (result.outcome,), (saved_ms,), now)
        if self._hot.keys and packed is not None and self._hot.among((operation.key,), now):
            result.hot_ms = HOT_MS
        return result

    def get_many(
        self,
        keys: list[str],
        *,
        values_only: bool = False,
        lease: int = 0,
        keep_compressed: bool = False,
    ) -> Reads:
        """Reads the keys like `get` and returns columns, with as many values as fit into one response.

        With `keep_compressed`, values are returned as stored, but still count with their uncompressed size.
        """
        now = self._clock.now_ms()
        stored = self.store.get_many(keys, now)
        size = (ROW_BYTES + self.compression.max_bytes_saved) * len(stored)
        for entry in stored:
            if entry is not None:
                size += len(entry)
        omitted = self._omit_overflow(stored) if size > self.max_response_bytes else []
        if keep_compressed:
            found, plain = cast("list[Packed | None]", stored), stored_values(stored)
        else:
            found = self.compression.decompress_all(stored)
            plain = plain_values(found)
        others = [row for row, value in enumerate(plain) if value is None] if not all(plain) else ()
        reads = Reads([_HIT] * len(found), cast("list[bytes]", plain))
        refresh_horizon = EARLIEST_LOADS * self._max_early_refresh
        for row in others:
            packed = found[row]
            reads.values[row] = value_of(packed)
            if packed and is_fresh_for_loads(packed, now, refresh_horizon if lease else 0):
                continue
            if packed and is_collection(packed):
                reads.values[row] = b""
                if error := self._collections.wrong_kind_error(packed):
                    reads.outcomes[row], reads.errors[row], found[row] = 0, error, None
                    continue
                packed = None
            reads.outcomes[row], usable, granted = self._classify(keys[row], packed, now, wanted=lease)
            if usable is None:
                reads.values[row], found[row] = b"", None
            if isinstance(granted, LoadFailure):
                reads.load_failures[row] = granted
            elif granted:
                reads.leases[row] = granted
        if rows := self._traffic.sampled(len(keys), now):
            # A caller that gets a lease loads the value anyway, so its hit saves no time.
            saved_ms = [
                0 if (packed := found[row]) is None or row in reads.leases else load_ms_of(packed)
                for row in rows
            ]
            outcomes = [reads.outcomes[row] for row in rows]
            self._traffic.record([keys[row] for row in rows], outcomes, saved_ms, now)
        if not values_only:
            reads.versions = versions_of(found)
            reads.ttl_ms = [0 if packed is None else ttl_of(packed, now) for packed in found]
        if self._hot.keys and (hot := self._hot.among(keys, now)):
            # Missing keys are not reported as hot: replicas would have to ask the primary for each read.
            reads.hot = tuple(row for row, key in enumerate(keys) if key in hot and found[row] is not None)
            reads.hot_ms = HOT_MS if reads.hot else 0
        if keep_compressed:
            reads.compressed = self.compression.dictionaries_of(found)
        if omitted:
            reads.leave_out(omitted)
        return reads

    def read_fresh(self, key: str, now: int) -> bytes | None:
        """Returns the key's entry as stored, unless it is stale or negative. Counts as a read."""
        packed = self.store.get(key, now)
        if packed is not None and _outcome_of(packed, now) is not GetOutcome.HIT:
            self.store.recount_as_miss(key)
            packed = None
        if self._traffic.sampled(1, now):
            saved_ms = 0 if packed is None or is_collection(packed) else load_ms_of(packed)
            self._traffic.record((key,), (GetOutcome.HIT if packed else GetOutcome.MISS,), (saved_ms,), now)
        return packed

    def count_write(self, key: str, is_deletion: bool, now: int) -> None:
        self._traffic.changed([key], DELETE if is_deletion else WRITE, now)

    def traffic(self) -> Mapping[str, TrafficCounters]:
        """Returns the counters of reads, writes and deletions by namespace."""
        return self._traffic.flush(self._clock.now_ms())

    def traffic_by_caller(self) -> Mapping[str, TrafficCounters]:
        """Returns the counters of reads, writes and deletions by caller."""
        self._traffic.flush(self._clock.now_ms())
        return self._traffic.by_caller

    def hot_keys(self, limit: int) -> list[tuple[str, float]]:
        """Returns up to `limit` keys with the most operations, each with its operations per second."""
        now = self._clock.now_ms()
        self._traffic.flush(now)
        return self._hot.top(limit, now)

    def hourly_reads(self) -> HourlyReads:
        """Returns the keys that were read most in each of the last hours."""
        self._traffic.flush(self._clock.now_ms())
        return self._hourly_reads

    def _omit_overflow(self, found: list[bytes | None]) -> list[int]:
        """Replaces entries that do not fit into one response by an empty one, before they are copied; returns
        their positions."""
        omitted = overflowing_positions(self.compression.sizes(found), self.max_response_bytes)
        for row in omitted:
            found[row] = _OMITTED
        return omitted

    def sizes(self, operations: Sequence[Operation]) -> list[int]:
        """Returns approximately how many bytes each of the operations would read, at most."""
        now = self._clock.now_ms()
        found = [
            self.store.peek(each.key, now) if isinstance(each, (Get, Release)) or is_pop(each) else None
            for each in operations
        ]
        return self.compression.sizes(found)

    def set_many(self, rows: Sequence[Row], *, with_changes: bool) -> tuple[list[int], Errors, list[Change]]:
        """Writes the rows in order.

        Returns the versions, 0 where there is an error; the errors by row; and, with `with_changes`, the
        changes for the replicas.
        """
        now = self._clock.now_ms()
        versions = list(self._versions.next_many(len(rows)))
        errors: Errors = {}
        changes: list[Change] = []
        self._traffic.changed([row[0] for row in rows], WRITE, now)
        for row, (key, value, ttl_ms, stale_ms) in enumerate(rows):
            version = versions[row]
            entry = self._entry(key, value, version, now, ttl_ms, stale_ms)
            if self.settling.is_on:
                self.limit_to_window(key, entry)
            packed = pack(entry)
            try:
                self.check_write(key, packed)
                stored = self.put(key, version, packed, False)
            except ResourceExhausted as error:
                errors[row] = error.without_traceback()
                versions[row] = 0
                continue
            if with_changes:
                changes.append(Change(key, version, stored))
        return versions, errors, self._with_completions(changes)

    def apply(self, operation: Operation) -> tuple[Success, Change | None]:
        """Executes the operation as the key's primary; returns its result, and any change to replicate.

        Raises InvalidArgument, ResourceExhausted or FailedPrecondition, and then has changed nothing.

        A retry gets the result of its earlier attempt, or raises OutcomeUnknown if that may be lost.
        """
        assert not isinstance(operation, Transaction)  # See transactions.py.
        if isinstance(operation, Write) and operation.request_id:
            return self._apply_once(operation)
        result, change = self._execute(operation, self._clock.now_ms())
        if change is not None and self.completions.histories:
            self._with_completions([change])
        return result, change

    def is_repeatable(self, operation: Operation) -> bool:
        """Whether the operation may be executed twice. In a strict namespace, no write may."""
        return is_idempotent(operation) and not (
            self.has_strict and is_write(operation) and self.namespaces.of(operation.key).is_strict
        )

    def _apply_once(self, operation: KeyWrite) -> tuple[Success, Change | None]:
        key, completions, now = operation.key, self.completions, self._clock.now_ms()
        first_sent_at, is_repeatable = operation.first_sent_at, self.is_repeatable(operation)
        recorded = completions.recall(operation, key, is_repeatable, now)
        if recorded is not None:
            return unpack_result(operation, recorded), self.confirmation(key)
        result, change = self._execute_write(operation, now)
        if change is None:
            if first_sent_at is None:
                return result, None
            change = self.confirmation(key)  # The first attempt may still arrive, and must not succeed then.
        if is_repeatable and first_sent_at is None and not isinstance(operation, WriteCollection):
            change.attach(completions.unchanged(key, now))
        else:
            version = change.version if change.version == self._versions.latest else self._versions.next()
            packed = pack_result(result)
            if first_sent_at is not None:
                packed = as_retried(packed)
            change.attach(completions.add(key, operation.request_id, packed, version, now))
        return result, change

    def _with_completions(self, changes: list[Change]) -> list[Change]:
        """Adds to each change a reference to its key's latest completion record, so replicas notice gaps."""
        if histories := self.completions.histories:
            for change in changes:
                if change.key in histories:
                    change.attach(self.completions.unchanged(change.key, self._clock.now_ms()))
        return changes

    def _execute(
        self, operation: Get | Release | Renew | ReadCollection | KeyWrite, now: int
    ) -> tuple[Success, Change | None]:
        if isinstance(operation, Write):
            return self._execute_write(operation, now)
        if isinstance(operation, ReadCollection):
            return self._read_collection(operation, now), None
        if isinstance(operation, Get):
            return self.get(operation), None
        if isinstance(operation, Release):
            return self._release(operation), None
        lease_ms = self.namespaces.of(operation.key).lease_ms
        return RenewResult(self.leases.renew(operation.key, operation.lease_token, lease_ms)), None

    def _execute_write(self, operation: KeyWrite, now: int) -> tuple[Success, Change | None]:
        self.count_write(operation.key, isinstance(operation, Delete), now)
        self.sweep_key(operation.key, now)
        if isinstance(operation, WriteCollection):
            return self._collections.write(operation, now)
        if isinstance(operation, Set):
            return self._set(operation, now)
        if isinstance(operation, Delete):
            return self._delete(operation, now)
        if isinstance(operation, Increment):
            return self._increment(operation, now)
        if isinstance(operation, Touch):
            return self._touch(operation, now)
        return self._rate_limit(operation, now)

    def sweep_key(self, key: str, now: int) -> None:
        """Removes an invalidated entry ahead of its sweep, so that no write derives from it."""
        packed = self.store.peek(key, now) if self.running_sweeps or self.fences.ramps else None
        if packed is not None and self.fences.covers(key, packed):
            self.store.drop(key)
            self._part(key).stats.invalidated += 1
            is_ramped = self.fences.moment_of(key, packed) is not None
            if is_ramped:  # No event for the whole pattern follows soon. See `discard` for the version.
                self.changes.key_changed(key, version_of(packed) + 1)
            if not is_ramped or self.settling.window_end(key, tags_of(packed), now) is not None:
                self.settling.changed(key)

    def _read_collection(self, operation: ReadCollection, now: int) -> CollectionRead:
        if operation.others:
            self.namespaces.check_same_guarantee(operation.key, operation.others)
        result = self._collections.read(operation, now)
        if self._traffic.sampled(1, now):
            outcome = GetOutcome.HIT if result.found else GetOutcome.MISS
            self._traffic.record((operation.key,), (outcome,), (0,), now)
        return result

    def _classify(
        self, key: str, packed: bytes | None, now: int, *, wanted: int
    ) -> tuple[GetOutcome, bytes | None, Lease | LoadFailure | None]:
        """Classifies a read of `packed`, and grants a lease if one is `wanted` (see Get.lease) and due.

        Returns the outcome, the entry if it may be served, and the lease or the failure that prevents
        loading.
        """
        outcome = _outcome_of(packed, now)
        lease = self._lease(key, packed, outcome, now, wanted) if wanted else None
        if packed is not None and outcome is GetOutcome.MISS:
            if isinstance(lease, LoadFailure):
                return GetOutcome.STALE, packed, lease
            self.store.recount_as_miss(key)
            packed = None
        return outcome, packed, lease

    def _lease(
        self, key: str, packed: bytes | None, outcome: GetOutcome, now: int, wanted: int
    ) -> Lease | LoadFailure | None:
        """Returns the lease, if the value should be loaded and no other caller has it; or the failure that
        prevents loading."""
        policy = self.namespaces.of(key)
        is_early = packed is not None and outcome in (GetOutcome.HIT, GetOutcome.ABSENT)
        if packed is not None and is_early:
            load_ms, ttl_ms = load_ms_of(packed), ttl_of(packed, now)
            if not (load_ms and ttl_ms and self.leases.is_due_early(ttl_ms, load_ms, policy.early_refresh)):
                return None
        is_unsettled = self.settling.window_end(key, (), now) is not None
        if is_early and is_unsettled:
            return None  # The new entry would not outlive the window.
        limit = self.load_limits.of(key) if wanted & TO_LOAD else None
        lease = self.leases.take(key, self._versions.next, policy.lease_ms, limit, wanted & SHORT_FIRST > 0)
        if is_unsettled and isinstance(lease, Lease):
            return Lease(lease.token, lease.lease_ms, recently_changed=True)
        if is_early:
            self.leases.stats.early += isinstance(lease, Lease)
            return lease if isinstance(lease, Lease) else None
        return lease

    def _result(
        self, outcome: GetOutcome, packed: Packed | None, now: int, known_version: int = 0
    ) -> GetResult:
        if packed is None:
            return GetResult(outcome, served_by=self._node_id)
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
            self._node_id,
        )

    def _set(self, operation: Set, now: int) -> tuple[SetResult, Change | None]:
        key = operation.key
        packed = self.store.peek(key, now)
        stored = version_of(packed) if packed is not None and _is_present(packed, now) else 0
        reason = self._rejection(operation, stored)
        ttl_ms = operation.ttl_ms
        if operation.absent:
            ttl_ms = ttl_ms or self.namespaces.of(key).absent_ttl_ms
            reason = reason or (None if ttl_ms else NotStored.NO_TTL)
        if reason is not None:
            if operation.lease_token:
                self.leases.refuse(key, operation.lease_token)
            return SetResult(False, stored, reason=reason), None
        entry = self._entry(
            key,
            b"",
            version_in(operation.lease_token) or self._versions.next(),
            now,
            ttl_ms,
            operation.stale_ms,
            operation.load_ms,
            operation.tags,
            operation.stale_if_error_ms,
            operation.absent,
        )
        if operation.exact_ttl:
            self._check_exact_ttl(key, operation.ttl_ms, "ttl_seconds", "above 0 and")
            entry.expires = now + operation.ttl_ms
            entry.stale_ms = entry.stale_if_error_ms = 0
        if self.settling.is_on and (operation.lease_token or not operation.exact_ttl):
            self.limit_to_window(key, entry, operation.lease_token)
        if packed is not None and (operation.if_present or operation.if_version):
            self.origins.inherit(key, entry, origin_of(packed), now)
        value = operation.value
        if operation.collection:
            entry.collection, value = True, NO_IDS + bytes(value)
            if has_expiring_fields(value, len(NO_IDS)):
                self.namespaces.check_expiring_fields(key)
            entry.stale_ms = entry.stale_if_error_ms = 0
            expire_with_fields(entry, value, len(NO_IDS), now, self._clock.wall_ms())
        return SetResult(True, entry.version), self._write(key, entry, value)

    def _rejection(self, operation: Set, stored: int) -> NotStored | None:
        """Returns why the write's condition or lease fails at the `stored` version (0: absent), or None."""
        if (
            (operation.if_absent and stored)
            or (operation.if_present and not stored)
            or (operation.if_version and stored != operation.if_version)
        ):
            return NotStored.CONDITION
        token = operation.lease_token
        return self.check_lease(operation.key, token, operation.tags) if token else None

    def _release(self, operation: Release) -> ReleaseResult:
        key = operation.key
        now = self._clock.now_ms()
        retry_ms = self.namespaces.of(key).retry_ms
        released = self.leases.release(key, operation.lease_token, operation.error, retry_ms)
        packed = self.store.peek(key, now)
        if packed is not None and is_collection(packed):
            packed = None
        outcome = _outcome_of(packed, now)
        if packed is not None and outcome is GetOutcome.MISS and operation.error:
            outcome = GetOutcome.STALE
        if packed is None or outcome is GetOutcome.MISS:
            return ReleaseResult(released)
        return ReleaseResult(released, self._result(outcome, self.compression.decompress(packed), now))

    def _delete(self, operation: Delete, now: int) -> tuple[DeleteResult, Change | None]:
        packed = self.store.peek(operation.key, now)
        stored = version_of(packed) if packed is not None else 0
        outcome = DeleteOutcome.DELETED if packed and _is_present(packed, now) else DeleteOutcome.NOT_FOUND
        if operation.if_version and outcome is DeleteOutcome.NOT_FOUND:
            return DeleteResult(outcome, 0), None
        if operation.if_version and stored != operation.if_version:
            return DeleteResult(DeleteOutcome.CONFLICT, stored), None
        version = self._versions.next()
        self.remove(operation.key, version)
        return DeleteResult(outcome, version), Change(operation.key, version, None)

    def _touch(self, operation: Touch, now: int) -> tuple[TouchResult, Change | None]:
        packed = self.store.peek(operation.key, now)
        entry = unpack(self.compression.decompress(packed)) if packed else None
        if entry is None or entry.absent or not entry.is_fresh(now):
            return TouchResult(False), None
        expires, _, _ = self.expiry_times(operation.key, operation.ttl_ms, 0, now)
        if entry.provisional:
            expires = min(expires or entry.expires, entry.expires)
        source = _origin_in(entry)
        entry.version, entry.expires = self._versions.next(), expires
        self.origins.inherit(operation.key, entry, source, now)
        if entry.collection:
            expire_with_fields(entry, entry.value, start_of(entry.value, 0), now, self._clock.wall_ms())
        return TouchResult(True, entry.version), self._write(operation.key, entry)

    def _fresh_entry(self, key: str, now: int) -> Entry | None:
        """Returns the key's entry if it has an unexpired value. Raises WrongKind for a collection.

        A value that is too long for a counter or a rate limit is cut, because copying it takes long.
        """
        packed = self.store.peek(key, now)
        if packed and is_collection(packed) and (error := self._collections.wrong_kind_error(packed)):
            raise error
        if not packed:
            return None
        plain = self.compression.decompress(packed)
        if len(plain) > _CUT_BYTES:
            plain = Packed(plain[: value_start(plain) + _CUT_BYTES])
        stored = unpack(plain)
        return stored if stored.is_fresh(now) and not stored.absent else None

    def _check_exact_ttl(self, key: str, ttl_ms: int, field: str, relation: str) -> None:
        """Raises InvalidArgument unless the namespace allows a time to live that must not be shortened."""
        max_ttl_ms = self.namespaces.of(key).max_ttl_ms or int(MAX_TTL_SECONDS * 1_000)
        if not 0 < ttl_ms <= max_ttl_ms:
            bound = f"{relation} at most the maximum time to live, {max_ttl_ms / 1_000:.15g} s"
            raise InvalidArgument.of(field, bound, f"{ttl_ms / 1_000:.15g} s")

    def _rate_limit(self, operation: RateLimit, now: int) -> tuple[RateLimitResult, Change | None]:
        key = operation.key
        self._check_exact_ttl(key, refill_ms(operation), "burst", "refilled in")
        current = self._fresh_entry(key, now)
        result, bucket = take_tokens(
            operation, None if current is None else Bucket(current.value, current.expires - now)
        )
        if bucket is None:
            return result, None
        result.version = self._versions.next()
        entry = Entry(bucket.value, result.version, now, now + bucket.ttl_ms)
        self.origins.inherit(key, entry, _origin_in(current), now)
        return result, self._write(key, entry)

    def _increment(self, operation: Increment, now: int) -> tuple[IncrementResult, Change | None]:
        current = self._fresh_entry(operation.key, now)
        if current is None and operation.if_present:
            return IncrementResult(0, 0), None
        value = None if current is None else current.value
        total = added(operation.key, value, operation.initial, operation.delta)
        ttl_ms = 0 if operation.if_present else operation.ttl_ms
        expires, _, _ = self.expiry_times(operation.key, ttl_ms, 0, now)
        tags = current.tags if current else ()
        entry = Entry(
            format_integer(total),
            self._versions.next(),
            created=now,
            expires=current.expires if current and (current.expires or not ttl_ms) else expires,
            tags=tags,
            provisional=current is not None and current.provisional,
        )
        self.origins.inherit(operation.key, entry, _origin_in(current), now)
        return IncrementResult(total, entry.version), self._write(operation.key, entry)

    def _entry(
        self,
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
    ) -> Entry:
        """Returns the entry for a value that is written now; the arguments are those of Set."""
        expires, stale_ms, stale_if_error_ms = self.expiry_times(
            key, ttl_ms, stale_ms, now, stale_if_error_ms
        )
        if absent:
            stale_ms = stale_if_error_ms = 0
        if not load_ms and self.leases.may_exist:
            load_ms = self.implicit_load_ms(key)
        return Entry(value, version, now, expires, stale_ms, load_ms, tags, stale_if_error_ms, absent)

    def limit_to_window(self, key: str, entry: Entry, token: bytes = b"") -> None:
        """Applies `Settling.limit` to a client's new entry. Even without a lease it may have been loaded."""
        began = entry.created
        if token or self.namespaces.of(key).load_wait_ms:
            began = self.leases.began(key, token, began)
        self.settling.limit(key, entry, began)

    def implicit_load_ms(self, key: str) -> int:
        """Returns the time since the key's lease was granted, in a namespace with `load_wait_ms`; else 0."""
        policy = self.namespaces.of(key)
        return self.leases.age_ms(key, policy.lease_ms) if policy.load_wait_ms else 0

    def _write(self, key: str, entry: Entry, value: Value = b"") -> Change:
        """Stores the entry, and returns the change to replicate. Passing `value` separately saves a copy."""
        packed = Packed(pack(entry) + value)
        self.check_write(key, packed)
        return Change(key, entry.version, self.put(key, entry.version, packed))

    def stored_bytes(self, key: str) -> int:
        """Returns the uncompressed size of the key's entry; 0 if there is none."""
        change = self.change(key)
        return 0 if change is None else change.size

    def check_write(self, key: str, packed: Packed) -> None:
        """Raises ResourceExhausted unless a client may write the entry outside a transaction."""
        grows_group = key in self.unconfirmed.by_key and len(packed) > self.stored_bytes(key)
        if grows_group and self.unconfirmed.overflows({key: len(packed)}, self.max_response_bytes):
            raise Overloaded("large transactions wait for replicas", resource="unconfirmed transactions")
        self.check_headroom(key, packed)

    def check_room(self, entries: dict[str, Packed]) -> None:
        """Raises ResourceExhausted unless a client may write the entries. A lone entry may still fail."""
        growth = 0
        for key, packed in entries.items():
            growth += self.check_headroom(key, packed, growth)
        if len(entries) > 1:
            self.make_room(entries)

    def make_room(self, entries: dict[str, Packed]) -> None:
        """Raises ResourceExhausted unless `put` will accept all entries."""
        for part in self.store.parts.values():
            own = [(key, packed) for key, packed in entries.items() if self._part(key) is part]
            if own:
                part.make_room_for(own)

    def check_headroom(self, key: str, packed: Packed, pending: int = 0) -> int:
        """Raises NamespaceFull if a client's write would grow a strict namespace that is nearly full.

        Returns that growth in bytes. `pending` is the growth by other writes that are not stored yet.
        """
        if self.has_strict and not (part := self._part(key)).evicts:
            current = part.peek(key, self._clock.now_ms())
            replaced = None if current is None else self.compression.decompress(current)
            return part.check_headroom(key, packed, replaced, pending)
        return 0

    def _part(self, key: str) -> Store:
        return self.store.parts[self.store.part_of(key)]

    def expiry_times(
        self, key: str, ttl_ms: int, stale_ms: int, now: int, stale_if_error_ms: int = 0
    ) -> tuple[int, int, int]:
        """Applies the namespace's policy to a write; returns (expiry time, stale_ms, stale_if_error_ms)."""
        if not self._has_no_expiry_policy:
            policy = self.namespaces.of(key)
            ttl_ms = policy.ttl_ms(ttl_ms, self.random.random())
            stale_ms = stale_ms or policy.stale_ms
            stale_if_error_ms = stale_if_error_ms or policy.stale_if_error_ms
        return now + ttl_ms if ttl_ms else 0, stale_ms, stale_if_error_ms

    # Versions: merging changes from other nodes, and the two primitives behind every write.

    def merge(self, change: Change, *, cold: bool = False) -> int:
        """Applies a change made on another node, unless this one has a newer version.

        Returns the version held afterwards: that of the change, a higher one, or 0 if the entry does not fit
        or, unless it is strict, was invalidated. The order in which changes arrive is irrelevant: the higher
        version wins; if equal, a removal wins, then the larger value. With `cold`, an entry whose key is new
        here is the next to be evicted. If a strict entry does not fit, the previous one stays.
        """
        return self.merge_many((change,), cold=cold)[0]

    def merge_many(self, changes: Sequence[Change], *, cold: bool = False) -> list[int]:
        """Applies the changes in order; see `merge`."""
        now, has_fences = self._clock.now_ms(), len(self.fences) > 0 or len(self.fences.ramps) > 0
        observed = -1
        versions: list[int] = []
        for change in changes:
            if change.version > observed and self._versions.observe(change.version):
                observed = change.version
            if change.lease is not None or self.leases.may_exist:
                self._merge_lease(change)
            held = self._merge(change, now, has_fences, cold) if change.version <= observed else 0
            if change.completions or change.key in self.completions.histories:
                self._merge_completions(change, held, now)
            versions.append(held)
        return versions

    def _merge_lease(self, change: Change) -> None:
        """Keeps a key's lease in step with the primary's, even if the change cannot be stored."""
        if change.lease is None:
            self.leases.follow(change.key, None, change.version)
        elif self._versions.observe(change.lease.version):
            self.leases.follow(change.key, change.lease, self.version(change.key))

    def _merge_completions(self, change: Change, held: int, now: int) -> None:
        """Applies the completion records of a replicated change. `held` is the key's version afterwards."""
        if held > change.version:
            self.completions.backfill(change.key, change.completions, now)
        elif held == change.version:
            self.completions.follow(change.key, change.completions, now)
            if not change.kind:
                self.completions.stored(change.key, held)
        elif change.patch is None and change.kind != CHECK:  # Otherwise the whole entry will follow.
            self.completions.follow(change.key, change.completions, now)  # For the ids of retries.
            self.completions.lose(change.key, change.version, now)

    def _merge(self, change: Change, now: int, has_fences: bool, cold: bool) -> int:
        key, version, packed = change.key, change.version, change.packed
        current = self.store.peek(key, now)
        if change.kind:
            stored = 0 if current is None else version_of(current)
            if change.kind == CHECK:
                return stored
            if 0 < stored < version:
                self.remove(key, stored)
            elif self.journal is not None and not self.knows(key):
                self.journal.missed(key)
            if not stored:  # A background restore must not add an entry that the primary has replaced.
                self.tombstones.written(key, version)
                self._outdate_on_disk(key)
            return version
        if packed is None and self.settling.is_on and self.tombstones.version(key) < version:
            self.settling.changed(key)  # Even if a later write has overtaken the deletion.
        if has_fences and (self.fences.covers(key, packed) if packed else self.fences.above(key) >= version):
            if current is not None and version_of(current) < version:
                # The entry here was overwritten before the newer one was invalidated.
                self.remove(key, version)
            self.tombstones.written(key, version)
            self._outdate_on_disk(key)
            # The fence stands in for a tombstone. For a strict key, 0 would fail the request as "no room".
            return version if packed is None or self.namespaces.of(key).is_strict else 0
        tombstones = self.tombstones
        removed_at = tombstones.version(key) if tombstones.may_exist or tombstones.is_retaining else 0
        if removed_at >= version:
            return removed_at
        if current is not None and not self._supersedes(version, packed, current):
            return version_of(current)
        if packed is None:
            self.remove(key, version)
            return version
        if current is None and (written := self.completions.written(key)) > version:
            return written
        if change.patch is not None:
            packed = None if current is None else _patched(change.patch, packed, current)
            if packed is None:
                # The patch's base is missing. The old version makes the sender send the whole entry.
                return 0 if current is None else version_of(current)
        try:
            self.put(key, version, packed, cold, change.compressed)
        except NamespaceFull:
            return 0
        except ResourceExhausted:
            # The older entry must not be served once the newer one is acknowledged elsewhere.
            tombstones.written(key, version)
            if self.journal is not None:
                self.journal.wrote(key, packed)
            self._part(key).evict(key)
            self._record_intent(key)
            self.changes.key_changed(key, version)
            return 0
        return version

    def changes_in(self, found: Sequence[tuple[str, bytes]]) -> list[Change]:
        """Converts stored (key, entry) pairs to changes for replication, skipping expired entries."""
        dead = dead_before(self._clock.now_ms() + 1)
        stored = [packed for _, packed in found]
        versions = versions_of(stored)
        entries = self.compression.attach_dictionaries(stored)
        changes = [
            Change(item[0], versions[index], entries[index])
            for index, item in enumerate(found)
            if item[1] >= dead
        ]
        return self._with_completions(changes)

    def removals(self) -> list[Change]:
        """Returns all tombstones as changes for replication."""
        versions = [(key, self.tombstones.version(key)) for key in self.tombstones.keys()]  # noqa: SIM118
        return [Change(key, version, None) for key, version in versions if version]

    def change(self, key: str) -> Change | None:
        """Returns the key's entry or tombstone as a change for replication; None if there is neither."""
        packed = self.store.peek(key, self._clock.now_ms())
        if packed is not None:
            return Change(key, version_of(packed), self.compression.attach_dictionary(packed))
        removed_at = self.tombstones.version(key)
        return Change(key, removed_at, None) if removed_at else None

    def state_of(self, key: str) -> Change:
        """Returns the change that makes a replica equal to this node: entry or absence, and lease."""
        lease = self.leases.state_of(key, self._versions.next()) if self.leases.may_exist else None
        change = self.change(key)
        if change is None or not (change.size or self.tombstones.has(key)):
            # A loaded value gets the version of its token, and must win even if it overtakes this change.
            version = version_in(lease.tokens[-1]) - 1 if lease and lease.tokens else self._versions.next()
            change = Change(key, version, None, kind=ABSENCE)
            if self.journal is not None and self.journal.failure:
                self.journal.record_time()  # The absence may be a part of a transaction that the disk lacks.
            elif self.journal is not None:
                self.journal.missed(key)
        change.lease = lease
        return self._with_completions([change])[0]

    def full_state_of(self, key: str) -> Change:
        """Returns a key's entry or absence, lease and completion records, for a node that missed writes."""
        change = self.state_of(key)
        change.completions = self.completions.copy(key, self._clock.now_ms())
        return change

    def confirmation(self, key: str) -> Change:
        """Returns a change that has replicas confirm the key's state; the value follows if they lack it."""
        change = self.state_of(key)
        if self.makes_deltas and change.size:
            change.delta = Change(
                key, change.version, None, kind=CHECK, completions=change.completions, lease=change.lease
            )
        return change

    def confirm_error(self, operation: Operation, key: str, error: CacheServiceError) -> Change:
        """Returns the `confirmation` for a failed operation. Other attempts of a retry will fail alike."""
        change = self.confirmation(key)
        if isinstance(operation, Write) and operation.request_id and operation.first_sent_at is not None:
            now = self._clock.now_ms()
            change.attach(self.completions.add_error(operation, key, error, self._versions.next(), now))
        return change

    def discard(self, key: str, *, is_replaced: bool = False) -> None:
        """Forgets the key's entry or tombstone, because it differs from the primary's.

        With `is_replaced`, the primary's state is merged next, and decides about the completion records.
        """
        if not is_replaced:
            self.completions.discard(key, self._clock.now_ms())
        version = self.version(key)
        self.tombstones.forget(key)
        if self.journal is not None:
            self.journal.dropped(key, version)
        self._record_intent(key)
        if self.store.drop(key):
            # Near caches refuse entries below this version, so it must not exceed that of a successor.
            self.changes.key_changed(key, version + 1)

    def block_restore(self, key: str) -> None:
        """Keeps a restore from adding a missing key, whose entry would lack a later write.

        Journaled keys need no tombstone: they are restored before the node serves.
        """
        self._outdate_on_disk(key)
        if self.tombstones.is_retaining and not (self.holds(key) or self.namespaces.of(key).journal):
            self.tombstones.mark_outdated(key, self.next_version())

    def _record_intent(self, key: str) -> None:
        if self.intents is not None:
            self.intents.changed(key)

    def _outdate_on_disk(self, key: str) -> None:
        """If the key is not in memory, keeps a restart from restoring an entry that was evicted."""
        if self.intents is not None and not (self.knows(key) or self.namespaces.awaits_disk(key)):
            self.intents.changed(key)
            if self.journal is not None:
                self.journal.dropped(key, 0)

    def reject(self, key: str, version: int) -> int:
        """Handles a replicated change that violates this node's limits; returns the version to respond with.

        A volatile key loses its earlier entry. Other keys keep theirs, and the response fails the write.
        """
        guarantee = self.namespaces.of(key).guarantee
        if self.version(key) < version and guarantee is Guarantee.VOLATILE:
            if self.holds(key):
                self.discard(key)
            self.tombstones.written(key, version)
            self._outdate_on_disk(key)
            self.completions.lose(key, version, self._clock.now_ms())
        return NOT_DURABLE if guarantee is Guarantee.DURABLE else 0

    def term_began(self, term: int, first_version: int) -> None:
        """Makes all versions that are assigned here from now on higher than the term's `first_version`."""
        self.term = term
        self._versions.term_began(term, first_version)

    @property
    def latest_version(self) -> int:
        """Upper bound of the versions of all writes, deletions and invalidations that this node has seen."""
        return self._versions.latest

    def version_above(self, version: int) -> int:
        """Raises the version clock to another node's `version`, and returns `next_version`."""
        self._versions.observe(version)
        return self._versions.next()

    def next_version(self) -> int:
        """Returns a version above all that were assigned or seen here."""
        return self._versions.next()

    @property
    def too_far_ahead(self) -> int:
        """Number of versions that showed that some node's clock is more than a minute ahead of this one's."""
        return self._versions.too_far_ahead

    def fence(self, fence: Fence) -> bool:
        """Records a tag or prefix invalidation, to reject older entries; returns False if it is not new.

        Entries that are already here must be removed by the caller.
        """
        is_new = self._versions.observe(fence.version) and self.fences.add(fence)
        self.origins.announcements.arrived(fence)
        if is_new and fence.kind not in FLUSHED_KINDS.values():  # Its window opened when the flush began.
            self.settling.invalidated(fence)
        if is_new and self.journal is not None:
            self.journal.fenced(fence)
        if is_new and self.intents is not None:
            self.intents.fenced(fence)
        return is_new

    def version(self, key: str) -> int:
        """Returns the version of the key's entry or tombstone; 0 if there is neither."""
        return self._stored_version(key) or self.tombstones.version(key)

    def versions(self, keys: Sequence[str]) -> list[int]:
        """Returns the version of each key's entry or tombstone; 0 where there is neither."""
        now = self._clock.now_ms()
        peek = self.store.peek
        stored = versions_of([peek(key, now) for key in keys])
        return [version or self.tombstones.version(key) for key, version in zip(keys, stored, strict=True)]

    def check_lease(self, key: str, token: bytes, tags: Sequence[str]) -> NotStored | None:
        """Returns why a value that was loaded with this lease must not be stored, or None."""
        lease_version = version_in(token)
        if lease_version <= max(
            self.version(key), self.fences.above(key, tags), self.fences.forgotten_for(key, tags)
        ):
            return NotStored.LEASE_VOID if lease_version else NotStored.LEASE_UNKNOWN
        if not self.leases.is_held_with(key, token):
            return NotStored.LEASE_UNKNOWN
        now = self._clock.now_ms()
        end = self.settling.window_end(key, tags, self.leases.began(key, token, now))
        return NotStored.LEASE_VOID if end is not None and end <= now else None

    def drop(self, key: str, version: int) -> bool:
        """Drops an entry that other nodes own, if it still has that version. Leaves no tombstone."""
        is_dropped = self._stored_version(key) == version and self.store.drop(key)
        self._outdate_on_disk(key)
        return is_dropped

    def drop_unowned(self, key: str, version: int) -> bool:
        """Drops an entry that this node no longer owns, if it still has `version`; returns whether it did.

        The drop is journaled: this node will miss later writes of the key, so a restart must not restore it.
        """
        is_dropped = self.drop(key, version)
        if is_dropped and self.journal is not None:
            self.journal.dropped(key, version)
        return is_dropped

    def accept_handoff(self, change: Change, *, if_room: bool, cold: bool = False) -> int:
        """Merges a change from a handoff, like `merge`. With `if_room`, returns 0 instead of evicting."""
        packed = change.packed if if_room and self._part(change.key).evicts else None
        if packed is not None and not self.store.has_room(change.key, len(packed)):
            self._outdate_on_disk(change.key)
            return 0
        return self.merge(change, cold=cold)

    def holds(self, key: str, min_version: int = 0) -> bool:
        """Whether this node holds an entry with at least that version."""
        return self._stored_version(key) >= max(1, min_version)

    def holds_value_of(self, change: Change) -> bool:
        """Whether the key's entry here has the same value as the change. False if either has no entry."""
        ours, theirs = self.store.peek(change.key, self._clock.now_ms()), change.packed
        if ours is None or theirs is None:
            return False
        return value_of(self.compression.decompress(ours)) == value_of(theirs)

    def knows(self, key: str) -> bool:
        """Whether this node holds an entry or a tombstone for the key."""
        return self.version(key) > 0

    def put(
        self, key: str, version: int, packed: Packed, cold: bool = False, sent: CompressedEntry | None = None
    ) -> Packed | CompressedEntry:
        """Stores an entry with a new version, and returns it as stored, possibly compressed.

        `sent` is the entry as another node compressed it. Raises EntryTooLarge, and then has changed nothing.
        """
        compression = self.compression
        stored = compression.compress(key, packed, sent) if compression.is_on else packed
        self.store.set(key, stored, cold)
        if key in self.unconfirmed.by_key:
            self.unconfirmed.stored(key, len(packed))
        if self.settling.is_on:
            self.settling.stored(key, packed)
        if self.absences.may_exist:
            self.absences.end(key)
        # The key has a value again, so its tombstone and a lease to load it are obsolete.
        if self.tombstones.may_exist:
            self.tombstones.forget(key)
        if self.tombstones.is_retaining:
            self.tombstones.written(key, version)
        if self.leases.may_exist:
            self.leases.settle(key, version)
        if self.journal is not None:
            self.journal.wrote(key, packed)
        if self.intents is not None:
            self.intents.changed(key)
        self.changes.key_changed(key, version)
        return packed if stored is packed else compression.attach_dictionary(stored)

    def remove(self, key: str, version: int) -> None:
        """Deletes the key's entry, if any, and records a tombstone with `version`."""
        self.store.delete(key)
        self.tombstones.add(key, version)
        self.settling.changed(key)
        if self.journal is not None:
            self.journal.removed(key, version)
        if self.intents is not None:
            self.intents.changed(key)
        if self.leases.may_exist:
            self.leases.settle(key, version)
        self.changes.key_changed(key, version)

    def _stored_version(self, key: str) -> int:
        """Returns the version of the entry held here; 0 if there is none."""
        packed = self.store.peek(key, self._clock.now_ms())
        return version_of(packed) if packed is not None else 0

    def _supersedes(self, version: int, packed: Packed | None, current: bytes) -> bool:
        """Whether a change supersedes the `current` entry: by version, then deletion first, then by value."""
        stored = version_of(current)
        if version != stored:
            return version > stored
        return packed is None or value_of(packed) > value_of(self.compression.decompress(current))


class Collections:
    """Executes reads and writes of sorted sets, hashes, lists and sets on a shard, each atomically."""

    def __init__(
        self,
        shard: Shard,
        clock: Clock,
        random: Random,
        max_bytes: int,
        expires: Callable[[str, int, int], int],
    ) -> None:
        """`expires(key, ttl_ms, now)` returns the expiry time of a write under the namespace's policy."""
        self._shard = shard
        self._clock = clock
        self._random = random
        self._max_bytes = max_bytes
        self._expires = expires

    def read(self, operation: ReadCollection, now: int) -> CollectionRead:
        """Executes a read of one or more collections. Raises WrongKind if a key holds another data type."""
        store = self._shard.store
        stored = [self._open(store.get(operation.key, now), now)]
        if operation.others:
            stored += [self._open(store.get(key, now), now) for key in operation.others]
        response, size = operation.read(stored)
        result = CollectionRead(response, size, any(one.version for one in stored))
        if operation.for_copy and result.found:
            result.copy_ttl_ms = next_expiry_ms(stored[0])
        return result

    def write(self, operation: WriteCollection, now: int) -> tuple[CollectionWritten, Change | None]:
        """Executes a write to a collection; returns its result, and the change to replicate, if any.

        Raises InvalidArgument, WrongKind, CollectionTooLarge or EntryTooLarge, and then has changed nothing.
        """
        if operation.renews and not operation.ttl_ms and not self._expires(operation.key, 0, now):
            bound = "above 0 to renew a time to live, unless the namespace has a default"
            raise InvalidArgument.of("terms.ttl_seconds", bound, "0")
        packed = self._shard.store.peek(operation.key, now)
        stored = self._open(packed, now)
        skipped = self._rejection(operation, stored)
        if skipped is CollectionOutcome.CONFLICT and not stored.version:
            written = self._unchanged_result(operation.skipped_response(stored), skipped, stored)
            if packed is not None and is_absent(packed):
                # The negative entry says that the origin has no elements, which may no longer be true.
                return written, self._remove(operation.key)
            return written, self._write_to_missing(operation, stored, now)
        if skipped is not None:
            return self._unchanged_result(operation.skipped_response(stored), skipped, stored), None
        if operation.lease_token:
            stored = self._open(None, now)
        edit, response = operation.write(stored)
        if (
            edit is None
            and stored.version
            and (operation.idempotency_key or _sets_ttl(operation, stored, now))
        ):
            edit = Edit(stored.packed, [(stored.start, len(stored.packed))])
        if edit is None:
            change = None if stored.version else self._write_to_missing(operation, stored, now)
            done = self._unchanged_result(response, CollectionOutcome.DONE, stored)
            return done, change
        check_size(edit.size, self._max_bytes)
        ids = stored.ids_with(operation.idempotency_key)
        if edit.parts or ids:
            change, size = self._put(operation, stored, (ids or _NO_ID_PARTS) + edit.parts, now)
            return CollectionWritten(
                response, CollectionOutcome.DONE, change.version if size else 0, size
            ), change
        return CollectionWritten(response, CollectionOutcome.DONE, 0, 0), self._remove(operation.key)

    def wrong_kind_error(self, packed: Packed) -> WrongKind | None:
        """Returns the error for using this collection as a plain value; None if it is empty."""
        now = self._clock.now_ms()
        stored = self._open(packed, now)
        if not stored.version:
            return None
        error = wrong_kind(kind_at(packed, stored.start), "value")
        error.metadata["version"] = str(stored.version)
        error.metadata["age_ms"] = str(max(0, now - unpack(split_value(packed)[0]).created))
        return error

    def _rejection(self, operation: WriteCollection, stored: StoredCollection) -> CollectionOutcome | None:
        """Returns why the write is skipped (a duplicate, a failed condition or a void lease), or None."""
        if stored.is_duplicate(operation.idempotency_key):
            return CollectionOutcome.ALREADY_DONE
        version_differs = operation.if_version is not None and operation.if_version != stored.version
        if version_differs or (operation.if_present and not stored.version):
            return CollectionOutcome.CONFLICT
        token = operation.lease_token
        if token and self._shard.check_lease(operation.key, token, operation.tags):
            self._shard.leases.refuse(operation.key, token)
            return CollectionOutcome.LEASE_VOID
        return None

    def _write_to_missing(
        self, operation: WriteCollection, stored: StoredCollection, now: int
    ) -> Change | None:
        """Handles a write that changed nothing because there is no collection.

        A load in progress may have read the origin before the write, so the key gets a version above that of
        the lease. So may a later load from a lagging origin. Watchers are always notified: near caches may
        still hold an evicted collection.
        """
        outdates_loads = self._shard.leases.is_held(operation.key) or self._shard.settling.covers(
            operation.key
        )
        if outdates_loads and not operation.lease_token:
            ids = stored.ids_with(b"")
            return self._put(operation, stored, ids, now)[0] if ids else self._remove(operation.key)
        if self._shard.changes.listeners:
            self._shard.changes.key_changed(operation.key, self._shard.next_version())
        return None

    def _remove(self, key: str) -> Change:
        version = self._shard.next_version()
        self._shard.remove(key, version)
        return Change(key, version, None)

    def _put(
        self, operation: WriteCollection, stored: StoredCollection, parts: list[Part], now: int
    ) -> tuple[Change, int]:
        """Stores the new value. Returns the change for the replicas, and the number of rows."""
        key = operation.key
        edit = Edit(stored.packed, parts)
        version = version_in(operation.lease_token) or self._shard.next_version()
        entry = self._entry(operation, stored, version, now)
        head = pack(entry)
        packed = Packed(edit.value(head))
        start = start_of(packed, len(head))
        size = count_in(packed, start)
        check_count(size)
        if has_expiring_fields(packed, start) and not has_expiring_fields(stored.packed, stored.start):
            self._shard.namespaces.check_expiring_fields(key)
        content_bytes = len(packed) - start
        if expire_with_fields(entry, packed, start, now, stored.now):
            head = pack(entry)
            packed = Packed(edit.value(head))
        if not size:
            head = pack(ids_only_entry(version, now))
            packed = Packed(edit.value(head))
        if content_bytes > len(stored.packed) - stored.start or not stored.entry_version:
            # Request ids alone may use the headroom, so that a full queue can be drained.
            self._shard.check_write(key, packed)
        self._shard.put(key, version, packed)
        change = Change(key, version, packed)
        if stored.entry_version and self._shard.makes_deltas:
            patch = Patch.of(stored.entry_version, parts, stored.value_start)
            if patch.size < (len(packed) - len(head)) // 2:
                change.delta = Change(key, version, head, patch)
        return change, size

    def _entry(self, operation: WriteCollection, stored: StoredCollection, version: int, now: int) -> Entry:
        """Returns the new entry without its value."""
        if stored.version and not _sets_ttl(operation, stored, now):
            expires = _own_expiry(stored, now)
        else:
            expires = self._expires(operation.key, operation.ttl_ms, now)
        tags = tags_of(stored.packed) if stored.version else operation.tags
        entry = Entry(b"", version, now, expires, tags=tags, collection=True)
        if not stored.version:
            self._shard.limit_to_window(operation.key, entry, operation.lease_token)
            return entry
        self._shard.origins.inherit(operation.key, entry, origin_of(stored.packed), now)
        if is_provisional(stored.packed):
            entry.make_provisional(_own_expiry(stored, now))
        return entry

    def _unchanged_result(
        self, response: object, outcome: CollectionOutcome, stored: StoredCollection
    ) -> CollectionWritten:
        """Builds the result of a write that left the collection unchanged."""
        return CollectionWritten(
            response, outcome, stored.version, count_in(stored.packed, stored.start) if stored.version else 0
        )

    def _open(self, packed: bytes | None, now: int) -> StoredCollection:
        wall_ms = self._clock.wall_ms()
        if packed is None or not (is_collection(packed) or _is_present(packed, now)):
            return StoredCollection(b"", 0, 0, wall_ms, self._random)
        if not is_collection(packed):
            raise wrong_kind("value", "collection")
        return StoredCollection(
            packed, value_start(packed), version_of(packed), wall_ms, self._random, ttl_of(packed, now)
        )


def _origin_in(entry: Entry | None) -> int:
    return 0 if entry is None else entry.origin or entry.version


def _own_expiry(stored: StoredCollection, now: int) -> int:
    return own_expiry(now + stored.ttl_ms if stored.ttl_ms else 0, load_ms_of(stored.packed))


def _sets_ttl(operation: WriteCollection, stored: StoredCollection, now: int) -> bool:
    """Whether the write's time to live applies to an existing collection: if it renews, or there is none."""
    return operation.renews or (operation.ttl_ms > 0 and not _own_expiry(stored, now))


def next_expiry_ms(stored: StoredCollection) -> int:
    """Returns the time until the collection expires, or one of its fields; 0 for never."""
    ttl_ms = stored.ttl_ms
    if stored.packed[stored.start] != HASH:
        return ttl_ms
    field_ms = PackedHash(stored.packed, stored.start, now=stored.now).shortest_ttl_ms()
    return min(ttl_ms, field_ms) if ttl_ms and field_ms else ttl_ms or field_ms


def _patched(patch: Patch, head: bytes, current: bytes) -> Packed | None:
    """Applies a patch to the `current` entry, under the new header `head`; None if its base differs."""
    if version_of(current) != patch.base or not is_collection(current):
        return None
    patched = patch.applied(head, memoryview(current)[value_start(current) :])
    return None if patched is None else Packed(patched)


def _outcome_of(packed: bytes | None, now: int) -> GetOutcome:
    """Returns the outcome of a read for which the store has returned `packed`."""
    if packed is None:
        return GetOutcome.MISS
    found = freshness(packed, now)
    if found is Freshness.FRESH:
        return GetOutcome.ABSENT if is_absent(packed) else GetOutcome.HIT
    return GetOutcome.STALE if found is Freshness.STALE else GetOutcome.MISS


def _is_present(packed: bytes, now: int) -> bool:
    """Whether an entry returned by the store counts as present for conditional operations."""
    return is_plain(packed) or _outcome_of(packed, now) in (GetOutcome.HIT, GetOutcome.STALE)
