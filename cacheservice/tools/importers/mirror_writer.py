"""Writes entries so that the cluster has them exactly as the source does: what the source lacks is removed.

All entries that were written since `begin` have a tag of their own. So they can be told from what was written
before, by this process or an earlier one, and that can be removed if it has not come again. An entry that a
service has written itself has no such tag.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence

from cacheservice.client import Client
from cacheservice.clock import Clock
from cacheservice.errors import Unavailable
from cacheservice.tools.importers.copier import answered
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.tools.importers.writer import TRANSIENT, EntryWriter, Postponed, ReadSource
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import from_status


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
