"""Brings the entries of a source into a cluster, a few batches at a time."""

from __future__ import annotations

import asyncio
import json
import os
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Final, TypeVar

from cacheservice.client.cluster.channel import Backoff
from cacheservice.client.values.keys import checked_key
from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.source import (
    MAX_BATCH_KEYS,
    KeyBatch,
    Position,
    Source,
    SourceFailed,
    SourceValue,
)
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.tools.importers.writer import EntryWriter, Postponed

MAX_IN_FLIGHT: Final = 3
"""Maximum number of batches that are read and written at the same time."""
GIVE_UP_SECONDS: Final = 60.0
"""How long the nodes may give no answer, or another caller may take to load a value."""
NOT_UTF8: Final = "key is not UTF-8"
BEING_LOADED: Final = "a service was loading the value"

_BATCHES_A_SECOND: Final = 10
"""How often there is a batch at least, with a rate."""

LAST_SECONDS: Final = 3.0
"""How long a source may take for an answer once nobody wants to go on."""
CLOSE_SECONDS: Final = 0.2
_LOOK_SECONDS: Final = 0.05

T = TypeVar("T")


def batch_keys(rate: float | None) -> int:
    """Returns the maximum number of keys in a batch, for this number of entries a second."""
    return MAX_BATCH_KEYS if rate is None else min(MAX_BATCH_KEYS, max(1, int(rate) // _BATCHES_A_SECOND))


class Importer:
    """One import. `position` and `tally` always belong together: what they cover is done."""

    def __init__(
        self,
        source: Source,
        writer: EntryWriter,
        rules: KeyRules,
        *,
        start: Position | None = None,
        tally: KeyTally | None = None,
        rate: float | None = None,
    ) -> None:
        """`start` and `tally` are those of an earlier import that did not finish.

        `rate` limits the number of entries a second.
        """
        self.position = start
        self.tally = tally or KeyTally()
        self.is_stopped = False
        self.thread = SourceThread("source")
        """The only one that uses the source."""
        self._source = source
        self._writer = writer
        self._rules = rules
        self._seconds_each = 1 / rate if rate else 0.0
        self._next_at = 0.0
        self._on_progress: Callable[[], None] = lambda: None
        self._in_flight: deque[tuple[KeyBatch, asyncio.Task[None]]] = deque()

    def stop(self) -> None:
        """Lets `run` return when the batches in flight are done, or soon if the source does not answer."""
        self.is_stopped = True
        self.thread.stop()

    async def run(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Returns when everything has been imported, or after `stop`. Calls `on_progress` after each batch.

        Raises SourceFailed, or the error of the cluster if that does not answer for GIVE_UP_SECONDS.
        """
        self._on_progress = on_progress
        try:
            try:
                await self._begin_all()
            except SourceFailed:
                await self._finish(0)
                raise
            await self._finish(0)
        except ImportStopped:
            """`position` is before the batch that was given up."""
        finally:
            for _, task in self._in_flight:
                task.cancel()
            await asyncio.gather(*(task for _, task in self._in_flight), return_exceptions=True)
            await self.close()

    async def close(self) -> None:
        """Closes the source. `run` does that by itself."""
        await self.thread.close(self._source.close)

    async def _begin_all(self) -> None:
        batches = self._source.batches(self.position)
        while not self.is_stopped and (batch := await self.thread.run(lambda: next(batches, None))):
            await self._wait_for_turn(len(batch.keys))
            self._in_flight.append((batch, asyncio.create_task(self.bring(batch))))
            await self._finish(MAX_IN_FLIGHT - 1)

    async def _finish(self, left: int) -> None:
        """Waits until at most `left` batches are in flight."""
        while len(self._in_flight) > left:
            batch, task = self._in_flight[0]
            await task
            self._in_flight.popleft()
            self.tally.add(batch.tally)
            self.position = batch.position
            self._on_progress()

    async def _wait_for_turn(self, entries: int) -> None:
        now = asyncio.get_running_loop().time()
        self._next_at = max(self._next_at, now)
        await asyncio.sleep(self._next_at - now)
        self._next_at += entries * self._seconds_each

    async def bring(self, batch: KeyBatch) -> None:
        """Imports the entries of a single batch, and counts them in its tally.

        Raises what `run` does, and ImportStopped.
        """
        sources = self._named(batch)

        async def read(keys: list[str]) -> Mapping[str, SourceValue]:
            values = await self.thread.run(lambda: batch.read([sources[key] for key in keys]))
            return {key: values[sources[key]] for key in keys if sources[key] in values}

        loop = asyncio.get_running_loop()
        give_up_at = loop.time() + GIVE_UP_SECONDS
        backoff = Backoff(0.1, 2.0)
        left = list(sources)
        while left:
            postponed = await self._writer.write(left, read, batch.tally)
            left = list(postponed)
            if not left:
                return
            if self.is_stopped:
                raise ImportStopped
            if loop.time() > give_up_at:
                _give_up(postponed, batch.tally)
                return
            await asyncio.sleep(backoff.next())

    def _named(self, batch: KeyBatch) -> dict[str, bytes]:
        """Returns the source's keys by their names in the cluster. Counts those that cannot have one."""
        names: dict[str, bytes] = {}
        for key in batch.keys:
            try:
                name = checked_key(self._rules.renamed(key).decode())
            except UnicodeDecodeError:
                batch.tally.leave_out(NOT_UTF8, key)
            except InvalidArgument as error:
                batch.tally.leave_out(f"key must be {error.metadata['bound']}", key)
            else:
                if name in names:
                    batch.tally.kept += 1
                names.setdefault(name, key)
        return names


def _give_up(postponed: Postponed, tally: KeyTally) -> None:
    """Raises the cluster's error, if there is one. Otherwise the keys are left to those who load them."""
    for key, error in postponed.items():
        if isinstance(error, CacheServiceError):
            raise error
        tally.leave_out(BEING_LOADED, key)


class ImportStopped(Exception):
    """The import was stopped before the nodes had taken everything, or the source had answered."""


class SourceThread:
    """Does one thing after the other.

    Unlike the thread of an executor, it does not keep the process from ending while a server does not answer.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_started = False
        self._works: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._begun = 0.0
        """When the latest work began, by time.monotonic."""
        self._stopped_at: float | None = None

    def stop(self) -> None:
        """From now on, `run` does not wait for a source that does not answer."""
        if self._stopped_at is None:
            self._stopped_at = time.monotonic()

    async def run(self, work: Callable[[], T]) -> T:
        """Returns its result. After `stop`, raises ImportStopped if that takes more than LAST_SECONDS."""
        working = self._begin(work)
        try:
            while not (await asyncio.wait((working,), timeout=_LOOK_SECONDS))[0]:
                if self._is_stuck:
                    raise ImportStopped
            return working.result()
        finally:
            working.cancel()

    async def close(self, last: Callable[[], object]) -> None:
        """Does the last thing, and ends the thread, as soon as the source lets it."""
        closing = self._begin(last)
        self._works.put(None)
        await asyncio.wait((closing,), timeout=CLOSE_SECONDS)
        closing.cancel()

    @property
    def _is_stuck(self) -> bool:
        since = self._stopped_at
        return since is not None and time.monotonic() - max(since, self._begun) > LAST_SECONDS

    def _begin(self, work: Callable[[], T]) -> asyncio.Future[T]:
        done: Future[T] = Future()

        def do() -> None:
            if done.set_running_or_notify_cancel():
                self._begun = time.monotonic()
                try:
                    done.set_result(work())
                except Exception as error:
                    done.set_exception(error)

        self._works.put(do)
        if not self._is_started:
            self._is_started = True
            Thread(target=self._run, name=self._name, daemon=True).start()
        return asyncio.wrap_future(done)

    def _run(self) -> None:
        while work := self._works.get():
            work()


class ResumeFile:
    """The file at `path`, which exists from the first `write` until that is finished."""

    def __init__(self, path: Path, options: Sequence[object]) -> None:
        """`options` tell one run from another: with others, the file must not be used."""
        self._path = path
        self._options = list(options)

    def read(self) -> tuple[Position, KeyTally] | None:
        """Returns None if there is no file, or if its run did not get far enough to have a position.

        Raises ValueError if it is the file of something else.
        """
        try:
            found = json.loads(self._path.read_bytes())
            options, position, tally = found["options"], found["position"], KeyTally.from_json(found["tally"])
        except FileNotFoundError:
            return None
        except (KeyError, TypeError, ValueError):
            raise ValueError(f"{self._path} was not written by this command") from None
        if position is None:
            return None
        if options != self._options:
            # They are not quoted: earlier versions have left passwords in them.
            raise ValueError(f"{self._path} belongs to a run with other options: name another file")
        return position, tally

    def write(self, position: Position | None, tally: KeyTally) -> None:
        """Replaces the file, so that whoever is killed meanwhile leaves the previous one."""
        found = {"options": self._options, "position": position, "tally": tally.as_json()}
        new = self._path.with_name(f"{self._path.name}.new")
        new.write_text(json.dumps(found))
        os.replace(new, self._path)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)
