"""Keeps the entries of a cluster as they are in a running Redis or Valkey.

The mirror listens to the server's changes, imports everything, and copies each key that has changed meanwhile
or changes later. What a key has is read after the change was heard of, and one batch after the other is
written, so the last copy of a key is what it has at the end. If changes may be missing, everything is
imported once more, and what has not come again is removed.

A collection is copied as a whole after each change. Large ones wait in a queue of their own: one is copied at
a time, and then they all rest for as long as that has taken. So they get half of the time at most.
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
from cacheservice.tools.importers.copier import answered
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
from cacheservice.tools.importers.source import MAX_BATCH_KEYS, SourceFailed, SourceRefused, SourceStale
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.tools.importers.writer import TRANSIENT, EntryWriter, Postponed, ReadSource
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import from_status

MAX_PENDING: Final = 1_000_000
"""Number of keys to copy beyond which no more changes are read. The server then keeps them, up to its own
limits (`client-output-buffer-limit replica` and `repl-backlog-size`)."""
BEHIND_SECONDS: Final = 5.0
"""Lag above which the mirror does not call itself following."""

_STREAM, _STATUS, _IMPORT, _CHANGES = "stream", "status", "import", "changes"
"""The activities that use the server. Each can have a problem of its own."""
_PAUSES: Final = 0.1, 2.0
_MEASURED_SECONDS: Final = 0.1
_LOOKED_SECONDS: Final = 0.02
_NODES_SECONDS: Final = 1.0
"""How often the nodes are looked at."""


class Mirror:
    """One mirror, from `run` to `stop`."""

    def __init__(
        self,
        url: str,
        client: Client,
        rules: KeyRules,
        *,
        password: str | None = None,
        rate: float | None = None,
        tell: Callable[[str], None] = lambda _: None,
    ) -> None:
        """For `url` and `password`, see RedisSource. `rate` limits the number of entries that are imported in
        a second. `tell` hears what happens.

        Raises ValueError for another URL.
        """
        self.is_connected = False
        self.is_whole = False
        """Whether everything is imported, and only changes can be missing."""
        self.is_stopped = False
        self.other_databases: Mapping[int, int] = {}
        """Number of keys in each database of the server that is not followed."""
        self._problems: dict[str, SourceFailed] = {}
        """The last error of each activity that has not succeeded since."""
        self._refused_at: float | None = None
        clock = SystemClock()
        self._stream = ReplicationStream(url, password)
        self._thread = SourceThread("stream")
        self._has_heard_all = False
        """Whether nothing more will be heard of, because of `stop`."""
        self._heard_up_to = 0
        """The stream's offset after the changes that are noted."""
        self._open_source = partial(RedisSource, url, rules.selects, clock, batch_keys(rate), password)
        self._nodes = client.nodes
        self._writer = MirrorWriter(client, clock, xxh3_64_hexdigest(self._stream.address.encode()))
        self._rules = rules
        self._rate = rate
        self._tell = tell
        self._pending = PendingKeys()
        self._is_emptied = False
        self._are_large_resting = False
        self._has_work = asyncio.Event()
        self._has_room = asyncio.Event()
        self._source = self._open_source()
        self._changes = Importer(self._source, self._writer, rules)
        self._import: tuple[RedisSource, Importer] | None = None
        self._has_gap = asyncio.Event()
        self._has_failed = False
        """Whether the last import has failed and none has begun since."""
        self._same_at: float | None = None
        """The cluster has everything that the server had at this time of the event loop."""

    @property
    def state(self) -> str:
        """One of refused, stale, disconnected, importing, behind and following; see docs/import.md."""
        if isinstance(self.problem, SourceRefused):
            return "refused"
        if isinstance(self.problem, SourceStale):
            return "stale"
        if self.problem or not self.is_connected:
            return "disconnected"
        if not self.is_whole or (lag := self.lag_seconds) is None:
            return "importing"
        return "following" if lag <= BEHIND_SECONDS and not self._is_emptied else "behind"

    @property
    def problem(self) -> SourceFailed | None:
        """What keeps the mirror from following. Of several errors, the one that explains most."""
        return min(
            self._problems.values(),
            key=lambda error: (not isinstance(error, SourceRefused), not isinstance(error, SourceStale)),
            default=None,
        )

    @property
    def is_complete(self) -> bool:
        """Whether the cluster has everything that was heard of, from a server whose data is current."""
        return self.is_whole and self.is_connected and not (self._pending or self._is_emptied or self.problem)

    @property
    def tally(self) -> KeyTally:
        """What became of the keys in the last import, and after their changes. Each change counts."""
        tally = KeyTally()
        tally.add(self._changes.tally)
        if self._import is not None:
            tally.add(self._import[1].tally)
        return tally

    @property
    def lag_seconds(self) -> float | None:
        """How long ago the server had what the cluster has now; None until everything has come once."""
        return None if self._same_at is None else asyncio.get_running_loop().time() - self._same_at

    def imported_share(self) -> float:
        """Returns how much of the last import is done, from 0 to about 1."""
        return self._import[0].progress() if self._import is not None else 0.0

    def stop(self) -> None:
        """Lets `run` return when all changes until now are copied, or if they cannot be, as when the server
        does not answer."""
        self.is_stopped = True
        self._thread.stop()
        self._changes.stop()
        if self._import is not None:
            self._import[1].stop()
        self._has_room.set()
        self._has_gap.set()

    async def run(self) -> None:
        """Returns after `stop`.

        Raises SourceFailed if the server does not tell its changes, or if it fails during the first import;
        SourceRefused if it refuses the user for GIVE_UP_SECONDS; and the error of the cluster if that does
        not answer for so long.
        """
        tasks: list[asyncio.Task[None]] = []
        try:
            await self._connect()
            self._has_gap.set()
            works = (
                self._listen(),
                self._import_all(),
                self._copy_changes(),
                self._watch_nodes(),
                self._measure(),
            )
            tasks += map(asyncio.create_task, works)
            await asyncio.gather(*tasks)
        except ImportStopped:
            self.is_connected = False
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await asyncio.gather(self._changes.close(), self._thread.close(self._stream.close))

    async def _connect(self) -> bool:
        """Returns whether the stream goes on where it has ended."""
        goes_on = await self._thread.run(self._stream.connect)
        self._heard_up_to = self._stream.offset
        self.is_connected = True
        self._solved(_STREAM)
        return goes_on

    def _solved(self, activity: str) -> None:
        self._problems.pop(activity, None)

    def _note(self, activity: str, error: SourceFailed, context: str) -> None:
        """Records an activity's problem, and tells it unless it is known.

        Raises it if the server has refused us for GIVE_UP_SECONDS: a new password takes a new start.
        """
        is_known = any(str(error) == str(known) for known in self._problems.values())
        was_refused = isinstance(self.problem, SourceRefused)
        self._problems[activity] = error
        if not is_known:
            self._tell(f"{context}: {error}")
        if isinstance(error, SourceRefused):
            now = asyncio.get_running_loop().time()
            if self._refused_at is None or not was_refused:
                self._refused_at = now
            elif now - self._refused_at > GIVE_UP_SECONDS:
                raise error

    async def _listen(self) -> None:
        while not self.is_stopped:
            try:
                await self._hear()
            except SourceFailed as error:
                await self._reconnect(error)
            if len(self._pending) > MAX_PENDING and not self.is_stopped:
                self._has_room.clear()
                await self._has_room.wait()
        if self.is_connected and self.is_whole:
            await self._hear_the_rest()
        self._has_heard_all = True
        self._has_work.set()

    async def _hear(self) -> None:
        changes = await self._thread.run(self._stream.read)
        if changes.is_emptied:
            self._pending.clear()
            self._is_emptied = True
        selected = {key: has_value for key, has_value in changes.keys.items() if self._rules.selects(key)}
        self._pending.add(selected, self._heard_up_to)
        self._heard_up_to = self._stream.offset
        if self._pending or self._is_emptied:
            self._has_work.set()
        if changes.not_understood and not self._has_gap.is_set():
            self._start_over(f"the command {changes.not_understood} does not say what it has changed")
        elif changes.not_understood:
            self.is_whole = False

    async def _hear_the_rest(self) -> None:
        """Reads on to where the server is now: it acknowledges writes before their changes reach us."""
        try:
            history, offset, self.other_databases = await self._thread.run(self._stream.latest)
            self.is_connected = history == self._stream.history
            while self.is_connected and self._heard_up_to < offset:
                await self._hear()
            self._solved(_STATUS)
        except SourceFailed as error:
            self._note(_STREAM, error, "the last changes cannot be read")

    async def _reconnect(self, lost: SourceFailed) -> None:
        self.is_connected = False
        self._note(_STREAM, lost, "the connection is lost")
        pauses = Backoff(*_PAUSES)
        while not self.is_stopped:
            try:
                goes_on = await self._connect()
            except SourceFailed as error:
                self._note(_STREAM, error, "cannot connect again")
                await asyncio.sleep(pauses.next())
                continue
            if goes_on:
                self._tell("connected again: the server has kept what has changed meanwhile")
                if self._has_failed:
                    self._has_gap.set()
            else:
                self._pending.clear()
                self._start_over("connected again, but the server does not know what has changed meanwhile")
            return

    def _start_over(self, reason: str) -> None:
        self.is_whole = False
        self._tell(f"{reason}: everything is imported anew")
        self._has_gap.set()
        if self._import is not None:
            self._import[1].stop()

    async def _import_all(self) -> None:
        """Imports everything at first, and whenever there is a gap."""
        pauses = Backoff(*_PAUSES)
        while await self._has_gap.wait() and not self.is_stopped:
            self._has_gap.clear()
            self._has_failed = False
            await self._writer.begin()
            source = self._open_source()
            importer = Importer(source, self._writer, self._rules, rate=self._rate)
            self._import = source, importer
            try:
                await importer.run(partial(self._solved, _IMPORT))
            except SourceFailed as error:
                if self._same_at is None:
                    raise
                self._has_failed = True
                self._note(_IMPORT, error, "the import has failed, and will begin again")
                await asyncio.sleep(pauses.next())
                if self.is_connected:
                    self._has_gap.set()
                continue
            if not self._has_gap.is_set():
                removed = await self._writer.remove_old()
                importer.tally.gone += removed
                self._tell(f"{importer.tally.imported:,} entries imported, {removed:,} old ones removed")
                self.is_whole = not self._has_gap.is_set()

    async def _copy_changes(self) -> None:
        while self._pending or self._is_emptied or not self._has_heard_all:
            await self._has_work.wait()
            if self._is_emptied:
                removed = await self._writer.remove_all()
                self._changes.tally.gone += removed
                self._is_emptied = False
                self._tell(f"the server was emptied: {removed:,} entries removed")
            keys = self._pending.take(MAX_BATCH_KEYS)
            if len(self._pending) <= MAX_PENDING:
                self._has_room.set()
            try:
                self._pending.settle(put_off=await self._copy(keys, with_large=False))
                if self._has_heard_all or not self._are_large_resting:
                    await self._copy_a_large_one()
            except ImportStopped:
                self.is_whole = False
                return
            is_due = self._pending.has_new or (self._pending and not self._are_large_resting)
            if not (is_due or self._has_heard_all):
                self._has_work.clear()

    async def _copy_a_large_one(self) -> None:
        if keys := self._pending.take(1, put_off=True):
            loop = asyncio.get_running_loop()
            began = loop.time()
            await self._copy(keys, with_large=True)
            self._pending.settle()
            self._are_large_resting = True
            loop.call_later(loop.time() - began, self._end_rest)

    def _end_rest(self) -> None:
        self._are_large_resting = False
        self._has_work.set()

    async def _copy(self, keys: Mapping[bytes, bool], *, with_large: bool) -> list[bytes]:
        """Copies what the keys have now, and returns the large collections that it has passed over.

        Raises ImportStopped if that is not possible before the end.
        """
        pauses = Backoff(*_PAUSES)
        look = partial(self._source.changed, keys, with_large=with_large)
        while keys:
            try:
                batches, large = await self._changes.thread.run(look)
                for batch in batches:
                    await self._changes.bring(batch)
                    self._changes.tally.add(batch.tally)
                self._solved(_CHANGES)
                return large
            except SourceFailed as error:
                self._note(_CHANGES, error, "changed keys cannot be read")
                if self.is_stopped:
                    raise ImportStopped from error
                await asyncio.sleep(pauses.next())
        return []

    async def _watch_nodes(self) -> None:
        """Imports everything anew if no node is left of those that had the entries. The others are empty, or
        have restored older ones."""
        known: set[tuple[str, int]] = set()
        while not self.is_stopped:
            with suppress(CacheServiceError):
                members = (await self._nodes.topology()).members
                now = {(member.node_id, member.epoch) for member in members if is_in_ring(member)}
                if known and now and known.isdisjoint(now):
                    self._start_over("all nodes of the cluster have been restarted")
                known = now or known
            await asyncio.sleep(_NODES_SECONDS)

    async def _measure(self) -> None:
        """Finds out how far behind we are: asks where the server is, and waits until we are there, too."""
        while not self.is_stopped:
            asked_at = asyncio.get_running_loop().time()
            try:
                history, offset, self.other_databases = await self._changes.thread.run(self._stream.latest)
            except SourceFailed as error:
                self._note(_STATUS, error, "the cluster may have old values")
            else:
                if isinstance(self._problems.pop(_STATUS, None), SourceStale):
                    self._tell("the server's data is current again")
                # After a restart, the server may be at an earlier offset of another history.
                while history == self._stream.history and not self.is_stopped:
                    if self._has_copied(offset):
                        self._same_at = asked_at
                        break
                    await asyncio.sleep(_LOOKED_SECONDS)
            await asyncio.sleep(_MEASURED_SECONDS)

    def _has_copied(self, offset: int) -> bool:
        """Whether the cluster has everything that has changed before this offset."""
        is_there = self.is_connected and self.is_whole and not self._is_emptied
        return is_there and self._pending.copied_up_to(self._heard_up_to) >= offset


class _Pending(NamedTuple):
    offset: int
    has_value: bool


class PendingKeys:
    """Each key once, in the order of their first changes. Offsets are those of the source's stream.

    Keys that take long to copy can be put off. They then wait in a queue of their own.
    """

    def __init__(self) -> None:
        self._keys: dict[bytes, _Pending] = {}
        self._put_off: dict[bytes, _Pending] = {}
        self._taken: dict[bytes, _Pending] = {}

    def __len__(self) -> int:
        return len(self._keys) + len(self._put_off)

    @property
    def has_new(self) -> bool:
        """Whether there are keys that have not been put off."""
        return bool(self._keys)

    def add(self, keys: Mapping[bytes, bool], offset: int) -> None:
        """Adds keys that have changed at `offset` or later, with what KeyChanges says of them."""
        for key, has_value in keys.items():
            queue = self._put_off if key in self._put_off else self._keys
            before = queue.get(key)
            if before is None:
                queue[key] = _Pending(offset, has_value)
            elif has_value and not before.has_value:
                queue[key] = _Pending(before.offset, has_value)

    def take(self, most: int, *, put_off: bool = False) -> dict[bytes, bool]:
        """Takes the oldest out of one of the queues, which are being copied until `settle` is called."""
        queue = self._put_off if put_off else self._keys
        self._taken = dict(islice(queue.items(), most))
        for key in self._taken:
            del queue[key]
        if not queue:
            # Or each later call would skip the places of a backlog that is long gone.
            queue.clear()
        return {key: pending.has_value for key, pending in self._taken.items()}

    def settle(self, put_off: Iterable[bytes] = ()) -> None:
        """Notes that the keys that were taken are copied, but for those that are put off."""
        later = set(put_off)
        for key, pending in self._taken.items() if later else ():
            if key in later:
                again = self._keys.pop(key, pending)
                self._put_off[key] = _Pending(pending.offset, pending.has_value or again.has_value)
        self._taken = {}

    def clear(self) -> None:
        self._keys.clear()
        self._put_off.clear()
        self._taken = {}

    def copied_up_to(self, end: int) -> int:
        """Returns the offset before which all changes are copied, if the stream has been read up to `end`."""
        queues = self._taken, self._put_off, self._keys
        return min((next(iter(queue.values())).offset for queue in queues if queue), default=end)


# Writes entries so that the cluster has them exactly as the source does: what the source lacks is removed.
#
# Entries written since `begin` have a tag of their own. So they can be told from what was written
# before, by this process or an earlier one, and that can be removed if it has not come again. An entry that a
# service has written itself has no such tag.


class MirrorWriter(EntryWriter):
    """Writes what one mirror brings."""

    def __init__(self, client: Client, clock: Clock, name: str) -> None:
        """`name` tells the mirror from others that write to the same cluster; at most 64 bytes long."""
        super().__init__(client, clock, overwrite=True)
        self._client = client
        self._tags = f"mirror:{name}:"
        self._tag = ""
        self._left_out: set[str] = set()
        # Otherwise a value could replace one that was read from the source after it.
        self._turn = asyncio.Lock()

    async def begin(self) -> None:
        """Makes everything that was written so far old."""
        async with self._turn:
            self._tag = self._tags + secrets.token_hex(4)

    async def remove_all(self) -> int:
        """Removes everything that was written since `begin`. Returns the number of entries."""
        async with self._turn:
            tag, self._tag = self._tag, self._tags + secrets.token_hex(4)
            return (await answered(lambda: self._client.invalidate_tag(tag))).removed

    async def remove_old(self) -> int:
        """Removes what was written before `begin` and not since. Returns the number of entries."""
        tags = await answered(self._old_tags)
        removed = [await answered(lambda tag=tag: self._client.invalidate_tag(tag)) for tag in tags]  # type: ignore[misc]
        return sum(each.removed for each in removed)

    async def write(self, keys: list[str], read: ReadSource, tally: KeyTally) -> Postponed:
        """Writes the entries, and removes those that the source lacks, or that the cluster does not take."""
        async with self._turn:
            self._left_out.clear()
            values = await read(keys)
            now = self._clock.now_ms()
            there = {key: value for key, value in values.items() if not value.has_expired(now)}
            requests: list[pb.SetRequest] = []
            for key, value in there.items():
                if value.unfit:
                    self._leave_out(key, value.unfit, tally)
                else:
                    requests.append(request := self._request(key, value, b"", now))
                    request.tags.append(self._tag)
            postponed = await self._store(requests, values, tally)
            unwanted = [key for key in keys if key not in there or key in self._left_out]
            return postponed | await self._remove(unwanted, tally)

    async def _remove(self, keys: Sequence[str], tally: KeyTally) -> Postponed:
        if not keys:
            return {}
        batch = pb.BatchDeleteRequest(keys=keys)
        try:
            answer = await self._nodes.call(
                lambda node, timeout: node.cache.BatchDelete(batch, timeout=timeout), repeatable=True
            )
        except TRANSIENT as error:
            return dict.fromkeys(keys, error)
        postponed: Postponed = {}
        for key, result in zip(keys, answer.results, strict=True):
            if result.HasField("error"):
                self._refused(key, from_status(result.error), tally, postponed)
            elif result.response.outcome == pb.DELETE_OUTCOME_DELETED:
                tally.gone += 1
        return postponed

    async def _old_tags(self) -> set[str]:
        scan = self._client.scan()
        tags = {tag async for entry in scan for tag in entry.tags if tag.startswith(self._tags)}
        if scan.unreachable:
            raise Unavailable(f"{', '.join(scan.unreachable)} did not answer")
        return tags - {self._tag}

    def _leave_out(self, key: str, reason: str, tally: KeyTally) -> None:
        super()._leave_out(key, reason, tally)
        self._left_out.add(key)
