"""Writes the entries of a backup into a cluster, which places them by its own ring."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from cacheservice.client import Client
from cacheservice.client.many import parts
from cacheservice.clock import Clock
from cacheservice.errors import (
    DeadlineExceeded,
    InvalidArgument,
    Overloaded,
    ResourceExhausted,
    Unavailable,
    WrongKind,
)
from cacheservice.node.collections.hashes import PackedHash
from cacheservice.tools.backups.backup import Pace
from cacheservice.tools.backups.file import BackupReader
from cacheservice.tools.importers.copier import answered
from cacheservice.tools.importers.source import Position
from cacheservice.tools.importers.tally import KeyTally, reason_of
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import from_status

RETRY_SECONDS = (0.1, 0.5, 2.0, 5.0)
"""Pauses before entries are written again that a node has refused for the moment."""

_TRANSIENT = (Unavailable, DeadlineExceeded, Overloaded)
_SHORTEST_TTL = 0.001


class Restore:
    """One restore. In `tally`, `kept` are keys that the cluster already had, and `gone` have expired."""

    position: Position | None = None
    """A restore that was stopped is simply run again."""

    def __init__(
        self,
        client: Client,
        backup: BackupReader,
        clock: Clock,
        prefix: str = "",
        *,
        overwrite: bool = False,
        rate: int | None = None,
    ) -> None:
        """With `overwrite`, entries of the backup replace those of the cluster."""
        self.tally = KeyTally()
        self.is_complete = False
        self._nodes = client.nodes
        self._backup = backup
        self._clock = clock
        self._prefix = prefix
        self._overwrite = overwrite
        self._pace = Pace(rate)
        self._is_stopped = False

    def stop(self) -> None:
        """Lets `run` return when the batch in flight is done."""
        self._is_stopped = True

    async def run(self, on_batch: Callable[[], None] = lambda: None) -> None:
        """Raises CacheServiceError if the cluster refuses whole calls, UnusableBackup, and OSError."""
        pages = self._backup.pages()
        while (page := await asyncio.to_thread(next, pages, None)) is not None:
            selected = [entry for entry in page.entries if entry.key.startswith(self._prefix)]
            self.tally.not_selected += len(page.entries) - len(selected)
            for entries in parts(selected, self._pace.batch_size):
                await self._pace.wait(len(entries))
                if self._is_stopped:
                    return
                await self._restore(entries, page.wall_ms)
                on_batch()
        self.is_complete = True

    async def _restore(self, entries: Sequence[pb.EntryInfo], wall_ms: int) -> None:
        elapsed = max(0, self._clock.wall_ms() - wall_ms) / 1_000
        requests = [request for entry in entries if (request := self._request(entry, elapsed)) is not None]
        self.tally.gone += len(entries) - len(requests)
        for pause in RETRY_SECONDS:
            requests = await self._write(requests, may_retry=True)
            if not requests:
                return
            await asyncio.sleep(pause)
        await self._write(requests, may_retry=False)

    def _request(self, entry: pb.EntryInfo, elapsed: float) -> pb.SetRequest | None:
        """Returns the write of an entry that was read `elapsed` seconds ago; None if it is dead by now."""
        if entry.collection and _is_expired_hash(entry.value, self._clock.wall_ms()):
            return None
        request = pb.SetRequest(
            key=entry.key,
            value=entry.value,
            stale_seconds=entry.stale_seconds,
            stale_if_error_seconds=entry.stale_if_error_seconds,
            load_seconds=entry.load_seconds,
            tags=entry.tags,
            absent=entry.absent,
            collection=bool(entry.collection),
            if_absent=not self._overwrite,
        )
        if entry.ttl_seconds or entry.expired_seconds:
            left = entry.ttl_seconds - entry.expired_seconds - elapsed
            request.ttl_seconds = max(_SHORTEST_TTL, left)
            if left <= 0:
                request.stale_seconds = max(0, entry.stale_seconds + left)
                request.stale_if_error_seconds = max(0, entry.stale_if_error_seconds + left)
                if max(request.stale_seconds, request.stale_if_error_seconds) < _SHORTEST_TTL:
                    return None
        return request

    async def _write(self, requests: list[pb.SetRequest], *, may_retry: bool) -> list[pb.SetRequest]:
        """Writes the entries and counts them. Returns those to try again."""
        if not requests:
            return []
        batch = pb.BatchSetRequest(requests=requests)
        try:
            response = await answered(
                lambda: self._nodes.call(
                    lambda node, timeout: node.cache.BatchSet(batch, timeout=timeout), repeatable=True
                )
            )
        except (ResourceExhausted, InvalidArgument) as error:
            if isinstance(error, _TRANSIENT):
                raise
            # The message is larger than the nodes of this cluster take.
            if len(requests) == 1:
                self.tally.leave_out(reason_of(error), requests[0].key)
                return []
            halves = requests[: len(requests) // 2], requests[len(requests) // 2 :]
            return [request for half in halves for request in await self._write(half, may_retry=may_retry)]
        again: list[pb.SetRequest] = []
        for request, result in zip(requests, response.results, strict=True):
            if result.HasField("error"):
                refusal = from_status(result.error)
                if may_retry and isinstance(refusal, _TRANSIENT):
                    again.append(request)
                else:
                    self.tally.leave_out(reason_of(refusal), request.key)
            elif result.response.outcome == pb.SET_OUTCOME_STORED:
                self.tally.imported += 1
            else:
                self.tally.kept += 1
        return again


def _is_expired_hash(packed: bytes, wall_ms: int) -> bool:
    """Whether it is a hash whose fields have all expired, which its own time to live does not show."""
    try:
        return not PackedHash(packed, now=wall_ms).has_fields()
    except WrongKind:
        return False
