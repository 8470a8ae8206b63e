"""Keeps a cluster in sync with a running Redis or Valkey.

The mirror subscribes to the replication stream, runs a full import, and copies every key that the stream
reports as changed. A value is read after its change was reported, and batches are written in order, so the
last write of a key has its final value. After a gap in the stream, a new full import runs, and entries that
it did not rewrite are deleted.

A collection is copied whole after each change. Large collections have their own queue, which pauses after
each copy for as long as the copy took, so they use at most half of the time.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from xxhash import xxh3_64_hexdigest

from cacheservice.client import Client
from cacheservice.client.cluster.channel import Backoff
from cacheservice.client.cluster.placement import is_in_ring
from cacheservice.clock import Clock, SystemClock
from cacheservice.errors import CacheServiceError, Unavailable
from cacheservice.tools.importers.importer import (
    GIVE_UP_SECONDS,
    Importer,
    ImportStopped,
    SourceThread,
    batch_keys,
)
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.redis_server import RedisSource
from cacheservice.tools.importers.redis_stream import ReplicationStream
from cacheservice.tools.importers.retries import call_with_retries
from cacheservice.tools.importers.source import MAX_BATCH_KEYS, SourceFailed, SourceRefused, SourceStale
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.tools.importers.writer import TRANSIENT, EntryWriter, Postponed, ReadSource
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import from_status

MAX_PENDING: Final = 1_000_000
"""Backlog of changed keys at which the mirror stops reading the replication stream.

Redis then buffers the stream, up to `client-output-buffer-limit replica` and `repl-backlog-size`.
"""
BEHIND_SECONDS: Final = 5.0
"""Lag above which the mirror's state is "behind" instead of "following"."""

_STREAM, _STATUS, _IMPORT, _CHANGES = "stream", "status", "import", "changes"
"""The mirror's tasks that call Redis. The last error is kept separately for each."""
_PAUSES: Final = 0.1, 2.0
_LAG_INTERVAL_SECONDS: Final = 0.1
_POLL_SECONDS: Final = 0.02
_TOPOLOGY_POLL_SECONDS: Final = 1.0
"""Interval between checks for a restart of the whole cluster."""


class Mirror:
    """Imports one Redis database into a cluster, and applies its changes until `stop`."""

    def __init__(
        self,
        url: str,
        client: Client,
        rules: KeyRules,
        *,
        password: str | None = None,
        rate: float | None = None,
        notify: Callable[[str], None] = lambda _: None,
    ) -> None:
        """Prepares to mirror a redis:// or rediss:// `url`. Raises ValueError for an invalid URL.

        `password` applies if the URL has none. `rate` limits full imports, in entries per second. `notify`
        receives a message for each event, such as a reconnect.
        """
        self.is_connected = False
        self.is_synced = False
        """Whether a full import has finished since the last gap in the stream."""
        self.is_stopped = False
        self.other_databases: Mapping[int, int] = {}
        """Number of keys in each database of the server that is not followed."""
        self._problems: dict[str, SourceFailed] = {}
        """The last error of each activity that has not succeeded since."""
        self._refused_at: float | None = None
        clock = SystemClock()
        self._stream = ReplicationStream(url, password)
        self._thread = SourceThread("stream")
        self._stream_finished = False
        """Whether reading the replication stream has ended after `stop`."""
        self._read_offset = 0
        """Replication offset up to which changed keys have been queued."""
        self._open_source = partial(
            RedisSource, url, rules.selects, clock, batch_keys(rate), password, is_followed=True
        )
        self._nodes = client.nodes
        self._writer = MirrorWriter(client, clock, xxh3_64_hexdigest(self._stream.address.encode()))
        self._rules = rules
        self._rate = rate
        self._notify = notify
        self._pending = PendingKeys()
        self._is_flushed = False
        self._large_copies_paused = False
        self._has_work = asyncio.Event()
        self._has_room = asyncio.Event()
        self._source = self._open_source()
        self._changes = Importer(self._source, self._writer, rules)
        self._import: tuple[RedisSource, Importer] | None = None
        self._has_gap = asyncio.Event()
        self._has_failed = False
        """Whether the last import has failed and none has begun since."""
        self._synced_at: float | None = None
        """The cluster has all changes that the source made before this event loop time."""

    @property
    def state(self) -> str:
        """One of refused, stale, disconnected, importing, behind, following (docs/operations/import.md)."""
        if isinstance(self.problem, SourceRefused):
            return "refused"
        if isinstance(self.problem, SourceStale):
            return "stale"
        if self.problem or not self.is_connected:
            return "disconnected"
        if not self.is_synced or (lag := self.lag_seconds) is None:
            return "importing"
        return "following" if lag <= BEHIND_SECONDS and not self._is_flushed else "behind"

    @property
    def problem(self) -> SourceFailed | None:
        """The error that blocks mirroring, if any. Access errors take precedence, then a stale source."""
        return min(
            self._problems.values(),
            key=lambda error: (not isinstance(error, SourceRefused), not isinstance(error, SourceStale)),
            default=None,
        )

    @property
    def is_complete(self) -> bool:
        """Whether the source is connected and current, and all its reported changes have been applied."""
        return (
            self.is_synced and self.is_connected and not (self._pending or self._is_flushed or self.problem)
        )

    @property
    def tally(self) -> KeyTally:
        """Key counts of the last full import, plus one count for each change that was applied."""
        tally = KeyTally()
        tally.add(self._changes.tally)
        if self._import is not None:
            tally.add(self._import[1].tally)
        return tally

    @property
    def lag_seconds(self) -> float | None:
        """Replication lag behind the source; None until the mirror has caught up for the first time."""
        return None if self._synced_at is None else asyncio.get_running_loop().time() - self._synced_at

    def imported_share(self) -> float:
        """Returns how much of the last import is done, from 0 to about 1."""
        return self._import[0].progress() if self._import is not None else 0.0

    def stop(self) -> None:
        """Makes `run` return once all changes so far are copied, or copying them has failed."""
        self.is_stopped = True
        self._thread.stop()
        self._changes.stop()
        if self._import is not None:
            self._import[1].stop()
        self._has_room.set()
        self._has_gap.set()

    async def run(self) -> None:
        """Mirrors the source until `stop`.

        Raises SourceFailed if the source offers no replication stream or fails during the first import.
        Raises SourceRefused or CacheServiceError if the source denies access, or the cluster is unavailable,
        for GIVE_UP_SECONDS.
        """
        tasks: list[asyncio.Task[None]] = []
        try:
            await self._connect()
            self._has_gap.set()
            loops = (
                self._listen(),
                self._import_all(),
                self._copy_changes(),
                self._watch_nodes(),
                self._measure_lag(),
            )
            tasks += map(asyncio.create_task, loops)
            await asyncio.gather(*tasks)
        except ImportStopped:
            self.is_connected = False
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.gather(self._changes.close(), self._thread.close(self._stream.close))

    async def _connect(self) -> bool:
        """Connects to the replication stream. Returns whether it resumed without a gap."""
        resumed = await self._thread.run(self._stream.connect)
        self._read_offset = self._stream.offset
        self.is_connected = True
        self._clear_problem(_STREAM)
        return resumed

    def _clear_problem(self, activity: str) -> None:
        self._problems.pop(activity, None)

    def _record_problem(self, activity: str, error: SourceFailed, context: str) -> None:
        """Records an activity's error, and reports it if it is new.

        Raises the error once access has been denied for GIVE_UP_SECONDS: a new password needs a restart.
        """
        is_known = any(str(error) == str(known) for known in self._problems.values())
        was_refused = isinstance(self.problem, SourceRefused)
        self._problems[activity] = error
        if not is_known:
            self._notify(f"{context}: {error}")
        if isinstance(error, SourceRefused):
            now = asyncio.get_running_loop().time()
            if self._refused_at is None or not was_refused:
                self._refused_at = now
            elif now - self._refused_at > GIVE_UP_SECONDS:
                raise error

    async def _listen(self) -> None:
        while not self.is_stopped:
            try:
                await self._read_changes()
            except SourceFailed as error:
                await self._reconnect(error)
            if len(self._pending) > MAX_PENDING and not self.is_stopped:
                self._has_room.clear()
                await self._has_room.wait()
        if self.is_connected and self.is_synced:
            await self._read_remaining_changes()
        self._stream_finished = True
        self._has_work.set()

    async def _read_changes(self) -> None:
        changes = await self._thread.run(self._stream.read)
        if changes.is_flushed:
            self._pending.clear()
            self._is_flushed = True
        selected = {key: has_value for key, has_value in changes.keys.items() if self._rules.selects(key)}
        self._pending.add(selected, self._read_offset)
        self._read_offset = self._stream.offset
        if self._pending or self._is_flushed:
            self._has_work.set()
        if changes.unknown_command and not self._has_gap.is_set():
            self._resync(f"the command {changes.unknown_command} may have changed any key")
        elif changes.unknown_command:
            self.is_synced = False

    async def _read_remaining_changes(self) -> None:
        """Reads the stream up to the source's current offset, to include every acknowledged write."""
        try:
            history, offset, self.other_databases = await self._thread.run(self._stream.latest)
            self.is_connected = history == self._stream.history
            while self.is_connected and self._read_offset < offset:
                await self._read_changes()
            self._clear_problem(_STATUS)
        except SourceFailed as error:
            self._record_problem(_STREAM, error, "the last changes cannot be read")

    async def _reconnect(self, lost: SourceFailed) -> None:
        self.is_connected = False
        self._record_problem(_STREAM, lost, "the connection is lost")
        pauses = Backoff(*_PAUSES)
        while not self.is_stopped:
            try:
                resumed = await self._connect()
            except SourceFailed as error:
                self._record_problem(_STREAM, error, "cannot connect again")
                await asyncio.sleep(pauses.next())
                continue
            if resumed:
                self._notify("connected again: the replication stream resumed without a gap")
                if self._has_failed:
                    self._has_gap.set()
            else:
                self._pending.clear()
                self._resync("connected again, but the replication stream has a gap")
            return

    def _resync(self, reason: str) -> None:
        self.is_synced = False
        self._notify(f"{reason}: starting a full import")
        self._has_gap.set()
        if self._import is not None:
            self._import[1].stop()

    async def _import_all(self) -> None:
        """Runs a full import at the start, and again after each gap in the replication stream."""
        pauses = Backoff(*_PAUSES)
        while await self._has_gap.wait() and not self.is_stopped:
            self._has_gap.clear()
            self._has_failed = False
            await self._writer.begin()
            source = self._open_source()
            importer = Importer(source, self._writer, self._rules, rate=self._rate)
            self._import = source, importer
            try:
                await importer.run(partial(self._clear_problem, _IMPORT))
            except SourceFailed as error:
                if self._synced_at is None:
                    raise
                self._has_failed = True
                self._record_problem(_IMPORT, error, "the import has failed, and will begin again")
                await asyncio.sleep(pauses.next())
                if self.is_connected:
                    self._has_gap.set()
                continue
            if not self._has_gap.is_set():
                removed = await self._writer.remove_old()
                importer.tally.gone += removed
                self._notify(f"{importer.tally.imported:,} entries imported, {removed:,} old ones removed")
                self.is_synced = not self._has_gap.is_set()

    async def _copy_changes(self) -> None:
        while self._pending or self._is_flushed or not self._stream_finished:
            await self._has_work.wait()
            if self._is_flushed:
                removed = await self._writer.remove_all()
                self._changes.tally.gone += removed
                self._is_flushed = False
                self._notify(f"the server was emptied: {removed:,} entries removed")
            keys = self._pending.take(MAX_BATCH_KEYS)
            if len(self._pending) <= MAX_PENDING:
                self._has_room.set()
            try:
                self._pending.complete(deferred=await self._copy(keys, with_large=False))
                if self._stream_finished or not self._large_copies_paused:
                    await self._copy_large_collection()
            except ImportStopped:
                self.is_synced = False
                return
            is_due = self._pending.has_new or (self._pending and not self._large_copies_paused)
            if not (is_due or self._stream_finished):
                self._has_work.clear()

    async def _copy_large_collection(self) -> None:
        if keys := self._pending.take(1, deferred=True):
            loop = asyncio.get_running_loop()
            began = loop.time()
            await self._copy(keys, with_large=True)
            self._pending.complete()
            self._large_copies_paused = True
            loop.call_later(loop.time() - began, self._resume_large_copies)

    def _resume_large_copies(self) -> None:
        self._large_copies_paused = False
        self._has_work.set()

    async def _copy(self, keys: Mapping[bytes, bool], *, with_large: bool) -> list[bytes]:
        """Copies the keys' current values, with retries. Returns the large collections that were deferred.

        Raises ImportStopped if an attempt fails after `stop`.
        """
        pauses = Backoff(*_PAUSES)
        inspect_keys = partial(self._source.changed, keys, with_large=with_large)
        while keys:
            try:
                batches, large = await self._changes.thread.run(inspect_keys)
                for batch in batches:
                    await self._changes.import_batch(batch)
                    self._changes.tally.add(batch.tally)
                self._clear_problem(_CHANGES)
                return large
            except SourceFailed as error:
                self._record_problem(_CHANGES, error, "changed keys cannot be read")
                if self.is_stopped:
                    raise ImportStopped from error
                await asyncio.sleep(pauses.next())
        return []

    async def _watch_nodes(self) -> None:
        """Triggers a full import when all nodes have restarted, because their entries are lost or stale."""
        known: set[tuple[str, int]] = set()
        while not self.is_stopped:
            with suppress(CacheServiceError):
                members = (await self._nodes.topology()).members
                now = {(member.node_id, member.epoch) for member in members if is_in_ring(member)}
                if known and now and known.isdisjoint(now):
                    self._resync("all nodes of the cluster have been restarted")
                known = now or known
            await asyncio.sleep(_TOPOLOGY_POLL_SECONDS)

    async def _measure_lag(self) -> None:
        """Measures lag in a loop: fetches the source's offset, and waits until it has been applied."""
        while not self.is_stopped:
            asked_at = asyncio.get_running_loop().time()
            try:
                history, offset, self.other_databases = await self._changes.thread.run(self._stream.latest)
            except SourceFailed as error:
                self._record_problem(_STATUS, error, "the cluster may have old values")
            else:
                if isinstance(self._problems.pop(_STATUS, None), SourceStale):
                    self._notify("the server's data is current again")
                # After a restart, the server may be at an earlier offset of another history.
                while history == self._stream.history and not self.is_stopped:
                    if self._has_copied(offset):
                        self._synced_at = asked_at
                        break
                    await asyncio.sleep(_POLL_SECONDS)
            await asyncio.sleep(_LAG_INTERVAL_SECONDS)

    def _has_copied(self, offset: int) -> bool:
        """Whether all changes before this replication offset have been written to the cluster."""
        is_ready = self.is_connected and self.is_synced and not self._is_flushed
        return is_ready and self._pending.copied_up_to(self._read_offset) >= offset


class _Pending(NamedTuple):
    offset: int
    has_value: bool


class PendingKeys:
    """Queue of changed keys to copy, without duplicates, ordered by replication offset.

    Keys that are slow to copy can be deferred to a second queue.
    """

    def __init__(self) -> None:
        self._keys: dict[bytes, _Pending] = {}
        self._deferred: dict[bytes, _Pending] = {}
        self._taken: dict[bytes, _Pending] = {}

    def __len__(self) -> int:
        return len(self._keys) + len(self._deferred)

    @property
    def has_new(self) -> bool:
        """Whether any key is waiting outside the deferred queue."""
        return bool(self._keys)

    def add(self, keys: Mapping[bytes, bool], offset: int) -> None:
        """Queues keys that changed at `offset` or later. False marks a change of the expiry only."""
        for key, has_value in keys.items():
            queue = self._deferred if key in self._deferred else self._keys
            before = queue.get(key)
            if before is None:
                queue[key] = _Pending(offset, has_value)
            elif has_value and not before.has_value:
                queue[key] = _Pending(before.offset, has_value)

    def take(self, limit: int, *, deferred: bool = False) -> dict[bytes, bool]:
        """Dequeues the oldest `limit` keys, which count as in flight until `settle`."""
        queue = self._deferred if deferred else self._keys
        self._taken = dict(islice(queue.items(), limit))
        for key in self._taken:
            del queue[key]
        if not queue:
            # Shrinks the dict: iteration would otherwise step over all its deleted slots.
            queue.clear()
        return {key: pending.has_value for key, pending in self._taken.items()}

    def complete(self, deferred: Iterable[bytes] = ()) -> None:
        """Marks the keys in flight as copied, except that `deferred` keys move to the deferred queue."""
        later = set(deferred)
        for key, pending in self._taken.items() if later else ():
            if key in later:
                again = self._keys.pop(key, pending)
                self._deferred[key] = _Pending(pending.offset, pending.has_value or again.has_value)
        self._taken = {}

    def clear(self) -> None:
        self._keys.clear()
        self._deferred.clear()
        self._taken = {}

    def copied_up_to(self, end: int) -> int:
        """Returns the offset before which all changes are copied, if the stream has been read up to `end`."""
        queues = self._taken, self._deferred, self._keys
        return min((next(iter(queue.values())).offset for queue in queues if queue), default=end)


class MirrorWriter(EntryWriter):
    """Overwrites the cluster's entries with the source's, and deletes keys that the source lacks.

    Each full import is a generation with its own tag, so entries left over from earlier imports can be
    invalidated by tag. Entries that applications write have no such tag.
    """

    def __init__(self, client: Client, clock: Clock, name: str) -> None:
        """`name`, of at most 64 bytes, distinguishes mirrors that write to the same cluster."""
        super().__init__(client, clock, overwrite=True)
        self._tags = f"mirror:{name}:"
        self._tag = ""
        self._left_out: set[str] = set()
        # Serializes batches, so that an older value cannot overwrite a newer one.
        self._lock = asyncio.Lock()

    async def begin(self) -> None:
        """Starts a new generation: entries written from now on get a new tag."""
        async with self._lock:
            self._tag = self._tags + secrets.token_hex(4)

    async def remove_all(self) -> int:
        """Deletes the entries of the current generation, and starts a new one. Returns their number."""
        async with self._lock:
            tag, self._tag = self._tag, self._tags + secrets.token_hex(4)
            return (await call_with_retries(lambda: self._client.invalidate_tag(tag))).removed

    async def remove_old(self) -> int:
        """Deletes mirrored entries that were not rewritten since `begin`. Returns their number."""
        tags = await call_with_retries(self._old_tags)
        removed = [await call_with_retries(lambda tag=tag: self._client.invalidate_tag(tag)) for tag in tags]  # type: ignore[misc]
        return sum(each.removed for each in removed)

    async def write(self, keys: list[str], read: ReadSource, tally: KeyTally) -> Postponed:
        """Writes the keys' source values, and deletes missing or rejected keys. Returns keys to retry."""
        async with self._lock:
            self._left_out.clear()
            values = await read(keys)
            now = self._clock.now_ms()
            live = {key: value for key, value in values.items() if not value.has_expired(now)}
            requests: list[pb.SetRequest] = []
            for key, value in live.items():
                if value.skip_reason:
                    self._leave_out(key, value.skip_reason, tally)
                else:
                    requests.append(request := self._request(key, value, b"", now))
                    request.tags.append(self._tag)
            postponed = await self._store(requests, values, tally)
            unwanted = [key for key in keys if key not in live or key in self._left_out]
            return postponed | await self._remove(unwanted, tally)

    async def _remove(self, keys: Sequence[str], tally: KeyTally) -> Postponed:
        if not keys:
            return {}
        batch = pb.BatchDeleteRequest(keys=keys)
        try:
            response = await self._nodes.call(
                lambda node, timeout: node.cache.BatchDelete(batch, timeout=timeout), idempotent=True
            )
        except TRANSIENT as error:
            return dict.fromkeys(keys, error)
        postponed: Postponed = {}
        for key, result in zip(keys, response.results, strict=True):
            if result.HasField("error"):
                self._record_error(key, from_status(result.error), tally, postponed)
            elif result.response.outcome == pb.DELETE_OUTCOME_DELETED:
                tally.gone += 1
        return postponed

    async def _old_tags(self) -> set[str]:
        scan = self._client.scan()
        tags = {tag async for entry in scan for tag in entry.tags if tag.startswith(self._tags)}
        if scan.unreachable:
            raise Unavailable(f"{', '.join(scan.unreachable)} did not respond")
        return tags - {self._tag}

    def _leave_out(self, key: str, reason: str, tally: KeyTally) -> None:
        super()._leave_out(key, reason, tally)
        self._left_out.add(key)
