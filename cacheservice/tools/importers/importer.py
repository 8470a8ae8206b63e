"""Runs an import: reads batches from a source in a thread, writes them, and saves checkpoints."""

import asyncio
import json
import os
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from math import inf
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from typing import Final, TypeVar

from cacheservice.client.pacer import Pacer, batch_size
from cacheservice.client.values.keys import checked_key
from cacheservice.errors import CacheServiceError, InvalidArgument
from cacheservice.keys import to_text
from cacheservice.tools.importers.arrivals import Arrivals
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
from cacheservice.util.backoff import Backoff

MAX_IN_FLIGHT: Final = 3
"""Maximum number of batches that are read and written at the same time."""
GIVE_UP_SECONDS: Final = 60.0
"""How long a batch is retried while nodes are unavailable or another caller holds a key's lease."""
BEING_LOADED: Final = "a service was loading the value"

STOP_GRACE_SECONDS: Final = 3.0
"""How long a stopped import still waits for a blocked call to the source."""
CLOSE_SECONDS: Final = 0.2
_POLL_SECONDS: Final = 0.05

T = TypeVar("T")


def batch_keys(rate: float | None) -> int:
    """Returns the maximum number of keys in a batch, for this number of entries per second."""
    return batch_size(rate, MAX_BATCH_KEYS)


class Importer:
    """Imports the entries of a source into a cluster, with a few batches in flight.

    `position` and `tally` cover only completed batches, so they can be saved together as a checkpoint.
    """

    def __init__(
        self,
        source: Source,
        writer: EntryWriter,
        rules: KeyRules,
        *,
        start: Position | None = None,
        tally: KeyTally | None = None,
        rate: float | None = None,
        arrivals: Arrivals | None = None,
    ) -> None:
        """`start` and `tally` resume an interrupted import. `rate` limits the entries per second."""
        self.position = start
        self.tally = tally or KeyTally()
        self.is_stopped = False
        self._thread = SourceThread("source")
        """The thread that makes all calls to the source."""
        self._source = source
        self._writer = writer
        self._rules = rules
        self._arrivals = arrivals
        self._pacer = Pacer(rate)
        self._on_progress: Callable[[], None] = lambda: None
        self._in_flight: deque[tuple[KeyBatch, asyncio.Task[None]]] = deque()

    def stop(self) -> None:
        """Makes `run` return after the batches in flight, or after a grace period if the source hangs."""
        self.is_stopped = True
        self._thread.stop()

    async def run(self, on_progress: Callable[[], None] = lambda: None) -> None:
        """Imports until the source ends or `stop` is called. Calls `on_progress` after each batch.

        Raises SourceFailed, or CacheServiceError if the cluster is unavailable for GIVE_UP_SECONDS.
        """
        self._on_progress = on_progress
        try:
            try:
                await self._start_batches()
            except SourceFailed:
                await self._drain(0)
                raise
            await self._drain(0)
        except ImportStopped:
            """`position` is before the batch that was given up."""
        finally:
            for _, task in self._in_flight:
                task.cancel()
            await asyncio.gather(*(task for _, task in self._in_flight), return_exceptions=True)
            await self._thread.close(self._source.close)

    async def _start_batches(self) -> None:
        batches = self._source.batches(self.position)
        while not self.is_stopped and (batch := await self._thread.run(lambda: next(batches, None))):
            await self._pacer.wait(len(batch.keys))
            self._in_flight.append((batch, asyncio.create_task(self._import_batch(batch))))
            await self._drain(MAX_IN_FLIGHT - 1)

    async def _drain(self, left: int) -> None:
        """Waits until at most `left` batches are in flight."""
        while len(self._in_flight) > left:
            batch, task = self._in_flight[0]
            await task
            self._in_flight.popleft()
            self.tally.add(batch.tally)
            if self._arrivals is not None:
                self._arrivals.add(batch.tally.arrivals)
            self.position = batch.position
            self._on_progress()

    async def _import_batch(self, batch: KeyBatch) -> None:
        """Imports one batch with retries, and counts the outcomes in its tally.

        Raises SourceFailed, CacheServiceError, or ImportStopped after `stop`.
        """
        sources = self._map_keys(batch)

        async def read(keys: list[str]) -> Mapping[str, SourceValue]:
            values = await self._thread.run(lambda: batch.read([sources[key] for key in keys]))
            return {key: values[sources[key]] for key in keys if sources[key] in values}

        loop = asyncio.get_running_loop()
        give_up_at = inf
        backoff = Backoff(0.1, 2.0)
        left = list(sources)
        while left:
            postponed = await self._writer.write(left, read, batch.tally)
            left = list(postponed)
            if not left:
                return
            if self.is_stopped:
                raise ImportStopped
            give_up_at = min(give_up_at, loop.time() + GIVE_UP_SECONDS)  # One attempt may take longer.
            if loop.time() >= give_up_at:
                _give_up(postponed, batch.tally)
                return
            await asyncio.sleep(backoff.next())

    def _map_keys(self, batch: KeyBatch) -> dict[str, bytes]:
        """Maps each renamed key to its source key. Invalid keys are counted as left out."""
        names: dict[str, bytes] = {}
        for key in batch.keys:
            try:
                name = checked_key(to_text(self._rules.renamed(key)))
            except InvalidArgument as error:
                batch.tally.leave_out(f"key must be {error.metadata['bound']}", key)
            else:
                if name in names:
                    batch.tally.kept += 1
                names.setdefault(name, key)
        return names


def _give_up(postponed: Postponed, tally: KeyTally) -> None:
    """Raises the first error among the postponed keys. Keys leased by others are counted as left out."""
    for key, error in postponed.items():
        if isinstance(error, CacheServiceError):
            raise error
        tally.leave_out(BEING_LOADED, key)


class ImportStopped(Exception):
    """The import was stopped while a batch was unfinished, or a call to the source was blocked."""


class SourceThread:
    """Runs blocking calls to an import source in one daemon thread, in order.

    Unlike an executor's thread, it does not delay the exit of the process when a server hangs.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._is_started = False
        self._jobs: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._job_started_at = 0.0
        """When the latest work began, by time.monotonic."""
        self._stopped_at: float | None = None

    def stop(self) -> None:
        """Limits how long `run` waits for a blocked call to STOP_GRACE_SECONDS."""
        if self._stopped_at is None:
            self._stopped_at = time.monotonic()

    async def run(self, work: Callable[[], T]) -> T:
        """Runs `work` in the thread and returns its result.

        After `stop`, raises ImportStopped if a call blocks for more than STOP_GRACE_SECONDS.
        """
        working = self._submit(work)
        try:
            while not (await asyncio.wait((working,), timeout=_POLL_SECONDS))[0]:
                if self._is_stuck:
                    raise ImportStopped
            return working.result()
        finally:
            working.cancel()

    async def close(self, last: Callable[[], object]) -> None:
        """Queues `last` as the thread's final job, and waits for it for at most CLOSE_SECONDS."""
        closing = self._submit(last)
        self._jobs.put(None)
        await asyncio.wait((closing,), timeout=CLOSE_SECONDS)
        closing.cancel()

    @property
    def _is_stuck(self) -> bool:
        since = self._stopped_at
        return since is not None and time.monotonic() - max(since, self._job_started_at) > STOP_GRACE_SECONDS

    def _submit(self, work: Callable[[], T]) -> asyncio.Future[T]:
        done: Future[T] = Future()

        def do() -> None:
            if done.set_running_or_notify_cancel():
                self._job_started_at = time.monotonic()
                try:
                    done.set_result(work())
                except Exception as error:
                    done.set_exception(error)

        self._jobs.put(do)
        if not self._is_started:
            self._is_started = True
            Thread(target=self._run, name=self._name, daemon=True).start()
        return asyncio.wrap_future(done)

    def _run(self) -> None:
        while work := self._jobs.get():
            work()


class ResumeFile:
    """The JSON checkpoint file of --resume, with the position and counts of an import or copy."""

    def __init__(self, path: Path, options: Sequence[object]) -> None:
        """`options` identify the run: a checkpoint that was saved with other options is rejected."""
        self._path = path
        self.arrivals_path = path.with_name(f"{path.name}.arrivals")
        """The list of the keys that have arrived so far; see arrivals.py."""
        self._options = list(options)

    def read(self) -> tuple[Position, KeyTally] | None:
        """Returns the saved position and counts; None if the file or its position is missing.

        Raises ValueError if the file is not a checkpoint, or belongs to a run with other options.
        """
        try:
            found = json.loads(self._path.read_bytes())
            options, position, tally = found["options"], found["position"], KeyTally.from_json(found["tally"])
        except FileNotFoundError:
            return None
        except KeyError, TypeError, ValueError:
            raise ValueError(f"{self._path} was not written by this command") from None
        if position is None:
            return None
        if options != self._options:
            raise ValueError(f"{self._path} belongs to a run with other options: name another file")
        return position, tally

    def write(self, position: Position | None, tally: KeyTally) -> None:
        """Replaces the checkpoint atomically, so that a killed process leaves the previous one."""
        found = {"options": self._options, "position": position, "tally": tally.as_json()}
        new = self._path.with_name(f"{self._path.name}.new")
        new.write_text(json.dumps(found))
        os.replace(new, self._path)

    def remove(self) -> None:
        self._path.unlink(missing_ok=True)
        self.arrivals_path.unlink(missing_ok=True)
