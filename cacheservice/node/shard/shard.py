"""The entries of a single node: conditions, versions, time to live, leases and tombstones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from random import Random
from typing import cast

from cacheservice.clock import Clock
from cacheservice.errors import ResourceExhausted
from cacheservice.node.budgets import Budgets
from cacheservice.node.collections.expiry import expire_with_fields
from cacheservice.node.collections.held import NO_IDS, start_of
from cacheservice.node.counters import added
from cacheservice.node.operations import (
    NO_WRITES,
    TO_LOAD,
    Change,
    CollectionRead,
    Delete,
    DeleteOutcome,
    DeleteResult,
    Get,
    GetOutcome,
    GetResult,
    Increment,
    IncrementResult,
    NotStored,
    Operation,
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
    Value,
    WriteCollection,
)
from cacheservice.node.shard.answer_size import MAX_ANSWER_BYTES, ROW_BYTES, beyond, is_pop
from cacheservice.node.shard.collections import MAX_COLLECTION_BYTES, Collections
from cacheservice.node.shard.columns import CompressedRows, Errors, Reads, Row
from cacheservice.node.shard.compression import Compression
from cacheservice.node.shard.entries import VersionedEntries, is_there, outcome_of
from cacheservice.node.shard.hot_keys import HOT_MS, HotKeyDetector
from cacheservice.node.shard.hourly_reads import HourlyReads
from cacheservice.node.shard.leases import EARLIEST_LOADS, Failure, Lease, version_in
from cacheservice.node.shard.load_limits import LoadLimits
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.node.shard.traffic import DELETE, WRITE, Traffic, TrafficCounters
from cacheservice.store import (
    VIEWED_BYTES,
    Entry,
    HeldEntry,
    Packed,
    PartitionedStore,
    Store,
    held_values,
    is_collection,
    is_fresh_for_loads,
    is_plain,
    load_ms_of,
    pack,
    parted,
    plain_values,
    ttl_of,
    unpack,
    value_of,
    value_size,
    version_of,
    versions_of,
)

_LEFT_OUT = pack(Entry(b"", 0, 0))
_HIT = int(GetOutcome.HIT)


class Shard(VersionedEntries):
    """The entries of this node, as their owner. Each operation is a single step, which waits for nothing."""

    def __init__(
        self,
        node_id: str,
        store: Store | PartitionedStore,
        clock: Clock,
        namespaces: Namespaces,
        random: Random,
        max_answer_bytes: int = MAX_ANSWER_BYTES,
        max_collection_bytes: int = MAX_COLLECTION_BYTES,
        compression: Compression | None = None,
        budgets: Budgets | None = None,
    ) -> None:
        """`max_answer_bytes` limits the size of the values in one answer."""
        super().__init__(store, compression or Compression(store, namespaces), clock, random, budgets)
        self.max_answer_bytes = max_answer_bytes
        self.max_collection_bytes = max_collection_bytes
        self._random = random
        self._node_id = node_id
        self.namespaces = namespaces
        self.load_limits = LoadLimits(namespaces)
        self._leaves_terms_to_writers = namespaces.leave_terms_to_writers
        self._most_early_refresh = namespaces.most_early_refresh
        self._collections = Collections(
            self, clock, random, max_collection_bytes, lambda key, ttl, now: self._terms(key, ttl, 0, now)[0]
        )
        self._hot = HotKeyDetector(clock.now_ms(), lambda key: not namespaces.of(key).is_async)
        self._hourly_reads = HourlyReads(clock.now_ms())
        self._traffic = Traffic(namespaces.by_name, random, clock.now_ms(), self._hot, self._hourly_reads)

    def get(self, operation: Get) -> GetResult:
        now = self._clock.now_ms()
        packed = self.store.get(operation.key, now)
        if packed is not None and is_plain(packed):
            result = self._result(GetOutcome.HIT, packed, now, operation.known_version)
        else:
            if packed is not None and is_collection(packed):
                if error := self._collections.no_plain_value(packed):
                    raise error
                packed = None
            outcome, packed, granted = self._judge(operation.key, packed, now, wanted=operation.lease)
            whole = None if packed is None else self.compression.expand(packed)
            result = self._result(outcome, whole, now, operation.known_version)
            if packed is not None and whole is not packed:
                result.held_bytes = value_size(packed)
            if isinstance(granted, Failure):
                result.load_failure = granted
            else:
                result.lease = granted
        if self._traffic.sampled(1, now):
            saved_ms = 0 if packed is None or result.lease is not None else load_ms_of(packed)
            self._traffic.note((operation.key,), (result.outcome,), (saved_ms,), now)
        if self._hot.keys and packed is not None and self._hot.among((operation.key,), now):
            result.hot_ms = HOT_MS
        return result

    def get_many(
        self, keys: list[str], *, values_only: bool = False, lease: bool = False, as_held: bool = False
    ) -> Reads:
        """Reads the keys like `get` and returns columns, with as many values as fit into one answer.

        With `as_held`, compressed values stay so. They still count with the size that they were written with.
        """
        now = self._clock.now_ms()
        held = self.store.get_many(keys, now)
        size = (ROW_BYTES + self.compression.most_growth) * len(held)
        for entry in held:
            if entry is not None:
                size += len(entry)
        left_out = self._leave_out(held) if size > self.max_answer_bytes else []
        if as_held:
            found, plain = cast("list[Packed | None]", held), held_values(held)
        else:
            found = self.compression.expand_all(held)
            plain = plain_values(found)
        others = [row for row, value in enumerate(plain) if value is None] if not all(plain) else ()
        reads = Reads([_HIT] * len(found), cast("list[bytes]", plain))
        far = EARLIEST_LOADS * self._most_early_refresh
        for row in others:
            packed = found[row]
            reads.values[row] = value_of(packed)
            if packed and is_fresh_for_loads(packed, now, far if lease else 0):
                continue
            if packed and is_collection(packed):
                reads.values[row] = b""
                if error := self._collections.no_plain_value(packed):
                    reads.outcomes[row], reads.errors[row], found[row] = 0, error, None
                    continue
                packed = None
            reads.outcomes[row], usable, granted = self._judge(
                keys[row], packed, now, wanted=TO_LOAD if lease else 0
            )
            if usable is None:
                reads.values[row], found[row] = b"", None
            if isinstance(granted, Failure):
                reads.load_failures[row] = granted
            elif granted:
                reads.leases[row] = granted
        if rows := self._traffic.sampled(len(keys), now):
            # Whoever gets a lease loads the value in spite of what was found.
            saved_ms = [
                0 if (packed := found[row]) is None or row in reads.leases else load_ms_of(packed)
                for row in rows
            ]
            outcomes = [reads.outcomes[row] for row in rows]
            self._traffic.note([keys[row] for row in rows], outcomes, saved_ms, now)
        if not values_only:
            reads.versions = versions_of(found)
            reads.ttl_ms = [0 if packed is None else ttl_of(packed, now) for packed in found]
        if self._hot.keys and (hot := self._hot.among(keys, now)):
            # For a missing key, the other owners would have to ask the first one each time.
            reads.hot = tuple(row for row, key in enumerate(keys) if key in hot and found[row] is not None)
            reads.hot_ms = HOT_MS if reads.hot else 0
        if as_held:
            reads.compressed = self.compression.dictionaries_of(found)
        if left_out:
            reads.leave_out(left_out)
        return reads

    def traffic(self) -> Mapping[str, TrafficCounters]:
        """Returns the counters of reads, writes and deletions by namespace."""
        return self._traffic.settle(self._clock.now_ms())

    def traffic_by_caller(self) -> Mapping[str, TrafficCounters]:
        """Returns the counters of reads, writes and deletions by caller."""
        self._traffic.settle(self._clock.now_ms())
        return self._traffic.by_caller

    def hot_keys(self, limit: int) -> list[tuple[str, float]]:
        """Returns the keys with the most operations, and how many of them a second."""
        now = self._clock.now_ms()
        self._traffic.settle(now)
        return self._hot.top(limit, now)

    def hourly_reads(self) -> HourlyReads:
        """Returns the keys that were read most in each of the last hours."""
        self._traffic.settle(self._clock.now_ms())
        return self._hourly_reads

    def _leave_out(self, found: list[bytes | None]) -> list[int]:
        """Replaces entries that do not fit into one answer by an empty one, before they are copied; returns
        their positions."""
        left_out = beyond(self.compression.sizes(found), self.max_answer_bytes)
        for row in left_out:
            found[row] = _LEFT_OUT
        return left_out

    def sizes(self, operations: Sequence[Operation]) -> list[int]:
        """Returns approximately how many bytes each of the operations would read, at most."""
        now, peek = self._clock.now_ms(), self.store.peek
        found = [
            peek(each.key, now) if isinstance(each, (Get, Release)) or is_pop(each) else None
            for each in operations
        ]
        return self.compression.sizes(found)

    def set_many(
        self, rows: Sequence[Row], *, with_changes: bool, compressed: CompressedRows | None = None
    ) -> tuple[list[int], Errors, list[Change]]:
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
            packed = pack(self._entry(key, value, version, now, ttl_ms, stale_ms))
            sent = HeldEntry.of(packed, *compressed[row]) if compressed and row in compressed else None
            try:
                held = self.put(key, version, packed, False, sent)
            except ResourceExhausted as error:
                errors[row] = error.without_traceback()
                versions[row] = 0
                continue
            if with_changes:
                changes.append(Change(key, version, held))
        return versions, errors, changes

    def delete_many(self, keys: Sequence[str]) -> tuple[list[int], list[Change]]:
        """Removes the keys; returns the outcomes, and the changes for the replicas."""
        outcomes: list[int] = []
        changes: list[Change] = []
        self._traffic.changed(keys, DELETE, self._clock.now_ms())
        for key in keys:
            result, change = self._delete(Delete(key))
            outcomes.append(result.outcome)
            if change is not None:
                changes.append(change)
        return outcomes, changes

    def apply(self, operation: Operation) -> tuple[Success, Change | None]:
        """Executes the operation as the owner of the key; the change, if any, is for the replicas.

        Raises EntryTooLarge, CollectionTooLarge, WrongKind, NotACounter or CounterOverflow, and then has
        changed nothing.
        """
        if isinstance(operation, ReadCollection):
            return self._read_collection(operation), None
        if not isinstance(operation, NO_WRITES):
            kind = DELETE if isinstance(operation, Delete) else WRITE
            self._traffic.changed((operation.key,), kind, self._clock.now_ms())
        match operation:
            case Get():
                return self.get(operation), None
            case Set():
                return self._set(operation)
            case Delete():
                return self._delete(operation)
            case Touch():
                return self._touch(operation)
            case Increment():
                return self._increment(operation)
            case Release():
                return self._release(operation), None
            case Renew(key, token):
                lease_ms = self.namespaces.of(key).lease_ms
                return RenewResult(self.leases.renew(key, token, lease_ms)), None
            case WriteCollection():
                return self._collections.write(operation)

    def _read_collection(self, operation: ReadCollection) -> CollectionRead:
        answer = self._collections.read(operation)
        if self._traffic.sampled(1, now := self._clock.now_ms()):
            outcome = GetOutcome.HIT if answer.found else GetOutcome.MISS
            self._traffic.note((operation.key,), (outcome,), (0,), now)
        return answer

    def _judge(
        self, key: str, packed: bytes | None, now: int, *, wanted: int
    ) -> tuple[GetOutcome, bytes | None, Lease | Failure | None]:
        """Returns what a reader of this entry gets: the outcome, the entry if it is usable, and the lease or
        the reason why nobody gets one. For `wanted`, see Get.lease."""
        outcome = outcome_of(packed, now)
        lease = self._lease(key, packed, outcome, now, wanted) if wanted else None
        if packed is not None and outcome is GetOutcome.MISS:
            if isinstance(lease, Failure):
                return GetOutcome.STALE, packed, lease
            self.store.was_missed(key)
            packed = None
        return outcome, packed, lease

    def _lease(
        self, key: str, packed: bytes | None, outcome: GetOutcome, now: int, wanted: int
    ) -> Lease | Failure | None:
        """Returns the lease, if the value should be loaded and no other caller has it; or the failure that
        prevents loading."""
        policy = self.namespaces.of(key)
        is_early = packed is not None and outcome in (GetOutcome.HIT, GetOutcome.ABSENT)
        if packed is not None and is_early:
            load_ms, ttl_ms = load_ms_of(packed), ttl_of(packed, now)
            if not (load_ms and ttl_ms and self.leases.is_due_early(ttl_ms, load_ms, policy.early_refresh)):
                return None
        limit = self.load_limits.of(key) if wanted == TO_LOAD else None
        lease = self.leases.take(key, self._versions.next, policy.lease_ms, limit)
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
            packed, value = parted(packed)
        entry = unpack(packed)
        return GetResult(
            outcome,
            b"" if entry.version == known_version else value or entry.value,
            entry.version,
            entry.expires - now if entry.expires > now else 0,
            now - entry.created,
            self._node_id,
        )

    def _set(self, operation: Set) -> tuple[SetResult, Change | None]:
        key = operation.key
        now = self._clock.now_ms()
        packed = self.store.peek(key, now)
        held = version_of(packed) if packed is not None and is_there(packed, now) else 0
        reason = self._why_not(operation, held)
        ttl_ms = operation.ttl_ms
        if operation.absent:
            ttl_ms = ttl_ms or self.namespaces.of(key).absent_ttl_ms
            reason = reason or (None if ttl_ms else NotStored.NO_TTL)
        if reason is not None:
            if operation.lease_token:
                self.leases.refuse(key, operation.lease_token)
            return SetResult(False, held, reason=reason), None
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
        value = operation.value
        if operation.collection:
            entry.collection, value = True, NO_IDS + bytes(value)
            entry.stale_ms = entry.stale_if_error_ms = 0
            expire_with_fields(entry, value, len(NO_IDS), now, self._clock.wall_ms())
        return SetResult(True, entry.version), self._write(key, entry, value)

    def _why_not(self, operation: Set, held: int) -> NotStored | None:
        """Returns why the value must not be stored beside an entry of version `held` (0: none)."""
        if (
            (operation.if_absent and held)
            or (operation.if_present and not held)
            or (operation.if_version and held != operation.if_version)
        ):
            return NotStored.CONDITION
        token = operation.lease_token
        return self.why_void(operation.key, token, operation.tags) if token else None

    def _release(self, operation: Release) -> ReleaseResult:
        key = operation.key
        now = self._clock.now_ms()
        retry_ms = self.namespaces.of(key).retry_ms
        released = self.leases.release(key, operation.lease_token, operation.error, retry_ms)
        packed = self.store.peek(key, now)
        if packed is not None and is_collection(packed):
            packed = None
        outcome = outcome_of(packed, now)
        if packed is not None and outcome is GetOutcome.MISS and operation.error:
            outcome = GetOutcome.STALE
        if packed is None or outcome is GetOutcome.MISS:
            return ReleaseResult(released)
        return ReleaseResult(released, self._result(outcome, self.compression.expand(packed), now))

    def _delete(self, operation: Delete) -> tuple[DeleteResult, Change | None]:
        now = self._clock.now_ms()
        packed = self.store.peek(operation.key, now)
        held = version_of(packed) if packed is not None else 0
        outcome = DeleteOutcome.DELETED if packed and is_there(packed, now) else DeleteOutcome.NOT_FOUND
        if operation.if_version and outcome is DeleteOutcome.NOT_FOUND:
            return DeleteResult(outcome, 0), None
        if operation.if_version and held != operation.if_version:
            return DeleteResult(DeleteOutcome.CONFLICT, held), None
        version = self._versions.next()
        self.remove(operation.key, version)
        return DeleteResult(outcome, version), Change(operation.key, version, None)

    def _touch(self, operation: Touch) -> tuple[TouchResult, Change | None]:
        now = self._clock.now_ms()
        packed = self.store.peek(operation.key, now)
        current = unpack(self.compression.expand(packed)) if packed else None
        if current is None or current.absent or not current.is_fresh(now):
            return TouchResult(False), None
        expires, _, _ = self._terms(operation.key, operation.ttl_ms, 0, now)
        version = self._versions.next()
        entry = replace(current, version=version, expires=expires)
        if entry.collection:
            expire_with_fields(entry, entry.value, start_of(entry.value, 0), now, self._clock.wall_ms())
        return TouchResult(True, entry.version), self._write(operation.key, entry)

    def _increment(self, operation: Increment) -> tuple[IncrementResult, Change | None]:
        now = self._clock.now_ms()
        packed = self.store.peek(operation.key, now)
        if packed and is_collection(packed) and (error := self._collections.no_plain_value(packed)):
            raise error
        held = unpack(self.compression.expand(packed)) if packed else None
        current = held if held is not None and held.is_fresh(now) and not held.absent else None
        if current is None and operation.if_present:
            return IncrementResult(0, 0), None
        value = None if current is None else current.value
        total = added(operation.key, value, operation.initial, operation.delta)
        ttl_ms = 0 if operation.if_present else operation.ttl_ms
        expires, _, _ = self._terms(operation.key, ttl_ms, 0, now)
        tags = current.tags if current else ()
        entry = Entry(
            str(total).encode(),
            self._versions.next(),
            created=now,
            expires=current.expires if current and (current.expires or not ttl_ms) else expires,
            tags=tags,
        )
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
        expires, stale_ms, stale_if_error_ms = self._terms(key, ttl_ms, stale_ms, now, stale_if_error_ms)
        if absent:
            stale_ms = stale_if_error_ms = 0
        return Entry(value, version, now, expires, stale_ms, load_ms, tags, stale_if_error_ms, absent)

    def _write(self, key: str, entry: Entry, value: Value = b"") -> Change:
        """Stores the entry; returns the change for the replicas. `value` is that of an entry without one."""
        return Change(key, entry.version, self.put(key, entry.version, Packed(pack(entry) + value)))

    def _terms(
        self, key: str, ttl_ms: int, stale_ms: int, now: int, stale_if_error_ms: int = 0
    ) -> tuple[int, int, int]:
        """Returns when an entry expires, and for how long it is stale and kept, by the namespace's policy."""
        if not self._leaves_terms_to_writers:
            policy = self.namespaces.of(key)
            ttl_ms = policy.ttl_ms(ttl_ms, self._random.random())
            stale_ms = stale_ms or policy.stale_ms
            stale_if_error_ms = stale_if_error_ms or policy.stale_if_error_ms
        return now + ttl_ms if ttl_ms else 0, stale_ms, stale_if_error_ms
