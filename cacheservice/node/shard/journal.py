"""What this node has to write down at once: changes in namespaces that have a journal.

The shard notes each of them here. The server puts the notes on the disk, and reports when they are there
(server/snapshots/journal.py). Nothing here does I/O.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final

from cacheservice.errors import NotOnDisk
from cacheservice.node.deferred import CALL_WAITS, DISK, Deferred, MaybeDeferred, T
from cacheservice.node.shard.namespaces import JournalMode, Namespaces
from cacheservice.node.shard.tombstones import Fence, FenceKind

MAX_NOTED_BYTES: Final = 32 << 20
"""Size of the notes from which on every write waits for the disk, so that they cannot fill the memory."""
NOTE_BYTES: Final = 100
"""Approximate size of a note without its value, in bytes."""


class Notes:
    """Changes that are put on the disk together, the last one of each key.

    Versions decide between entries and removals. An entry counts more than that an earlier one was let go.
    """

    __slots__ = ("entries", "fences", "let_go", "on_disk", "removals", "size")

    def __init__(self) -> None:
        self.entries: dict[str, bytes] = {}
        """Packed entries by key."""
        self.removals: dict[str, int] = {}
        """Versions of the removals by key."""
        self.let_go: dict[str, int] = {}
        """Versions of entries that this node no longer owns, and has dropped, by key."""
        self.fences: list[Fence] = []
        self.size = 0
        """Approximate size in bytes."""
        self.on_disk: asyncio.Future[str] | None = None
        """Exists if a caller waits. The result is the reason why the changes are not on the disk, or ""."""

    def settle(self, failure: str = "") -> None:
        """Must be called once the changes are on the disk, or with the reason why they are not."""
        if self.on_disk is not None and not self.on_disk.done():
            self.on_disk.set_result(failure)


class Journal:
    """Collects notes until `take` is called, which must happen at least every second."""

    def __init__(self, node_id: str, namespaces: Namespaces) -> None:
        self.failure = ""
        """Why nothing can be put on the disk at present; "" if it can."""
        self.awaited = 0
        """Number of changes so far whose callers wait until they are on the disk."""
        self.is_awaited = asyncio.Event()
        """Set while there are such changes among the notes."""
        self._node_id = node_id
        self._namespaces = namespaces
        self._notes = Notes()

    def wrote(self, key: str, packed: bytes) -> None:
        """Notes an entry, if its namespace has a journal."""
        mode = self._namespaces.of(key).journal
        if mode:
            self._notes.entries[key] = packed
            self._noted(mode, len(packed))

    def removed(self, key: str, version: int) -> None:
        """Notes that the key was removed at that version, if its namespace has a journal."""
        mode = self._namespaces.of(key).journal
        if mode:
            self._notes.removals[key] = version
            self._noted(mode, 0)

    def let_go(self, key: str, version: int) -> None:
        """Notes that the entry is no longer here, if its namespace has a journal."""
        if self._namespaces.of(key).journal:
            self._notes.entries.pop(key, None)
            self._notes.let_go[key] = version
            self._notes.size += NOTE_BYTES

    def fenced(self, fence: Fence) -> None:
        """Notes an invalidation, if it may concern a namespace with a journal."""
        mode = self._mode_of(fence)
        if mode:
            self._notes.fences.append(fence)
            self._noted(mode, 0)

    def _mode_of(self, fence: Fence) -> JournalMode:
        return self._namespaces.strictest_journal(fence.pattern if fence.kind is FenceKind.PREFIX else "")

    def _noted(self, mode: JournalMode, size: int) -> None:
        self._notes.size += NOTE_BYTES + size
        if mode is JournalMode.WRITE or self._notes.size > MAX_NOTED_BYTES:
            self.awaited += 1
            self.is_awaited.set()

    def take(self) -> Notes:
        """Removes and returns the notes. Their `settle` must be called."""
        notes, self._notes = self._notes, Notes()
        self.is_awaited.clear()
        return notes

    def refuses(self, keys: Sequence[str]) -> bool:
        """Whether any of the keys cannot be written at present, because it could not be put on the disk."""
        return bool(self.failure) and any(map(self._namespaces.awaits_disk, keys))

    def check(self, key: str) -> None:
        """Raises NotOnDisk if the key cannot be written at present."""
        if self.refuses((key,)):
            raise NotOnDisk(f"not written, because the disk of {self._node_id} fails: {self.failure}")

    def lost(self, keys: Sequence[str], failure: str) -> dict[int, NotOnDisk]:
        """Returns the errors of writes that were made, but are not on the disk, by position."""
        error = NotOnDisk(f"written, but not to the disk of {self._node_id}: {failure}")
        return {row: error for row, key in enumerate(keys) if self._namespaces.awaits_disk(key)}

    def hastens(self, keys: Sequence[str]) -> bool:
        """Makes sure that all notes are put on the disk at once, if any of the keys has a journal.

        Returns whether one has. `hold` then waits for that.
        """
        is_concerned = any(self._namespaces.of(key).journal for key in keys)
        if is_concerned:
            self.is_awaited.set()
        return is_concerned

    def hold(self, done: MaybeDeferred[T], timeout_ms: int, without: Callable[[T, str], T]) -> Deferred[T]:
        """Defers the result of changes that were noted just now until they are on the disk.

        If they are not there after three quarters of `timeout_ms`, which leaves time to say so, or cannot be
        put there, `without` gets the result and the reason, and returns what the caller is told instead.
        """
        notes = self._notes
        if notes.on_disk is None:
            notes.on_disk = asyncio.get_running_loop().create_future()
        held = _HeldResult(done, notes.on_disk, max(1, timeout_ms * 3 // 4), without)
        return Deferred(held.ready, held.result)

    def fate(self, fence: Fence, timeout_ms: int) -> Deferred[str] | None:
        """Defers the reason why a fence that was noted just now is not on the disk: "" if it is there.

        Returns None if it need not be there yet.
        """
        if self._mode_of(fence) is not JournalMode.WRITE:
            return None
        return self.hold("", timeout_ms, lambda _, failure: failure)


class _HeldResult:
    """A result that waits for the disk, and perhaps for other nodes."""

    def __init__(
        self,
        done: Any,
        on_disk: asyncio.Future[str],
        timeout_for_size_ms: int,
        without: Callable[[Any, str], Any],
    ) -> None:
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[None] = loop.create_future()
        self._done = done
        self._without = without
        self._failure = ""
        self._waits_for_disk = True
        self._waits = CALL_WAITS.get()
        if self._waits is not None:
            self._waits.begin(DISK)
        self._timer = loop.call_later(
            timeout_for_size_ms / 1_000, self._disk_settled, f"no answer within {timeout_for_size_ms:,} ms"
        )
        on_disk.add_done_callback(self._told)
        if isinstance(done, Deferred):
            done.future.add_done_callback(self._finish)

    def result(self, _: object) -> Any:
        result = self._done.result() if isinstance(self._done, Deferred) else self._done
        return self._without(result, self._failure) if self._failure else result

    def _told(self, on_disk: asyncio.Future[str]) -> None:
        self._disk_settled("the node stops" if on_disk.cancelled() else on_disk.result())

    def _disk_settled(self, failure: str) -> None:
        if not self._waits_for_disk:
            return
        self._waits_for_disk = False
        self._timer.cancel()
        self._failure = failure
        if self._waits is not None:
            self._waits.end(DISK)
        self._finish()

    def _finish(self, _: object = None) -> None:
        is_done = not isinstance(self._done, Deferred) or self._done.future.done()
        if is_done and not self._waits_for_disk and not self.ready.done():
            self.ready.set_result(None)
