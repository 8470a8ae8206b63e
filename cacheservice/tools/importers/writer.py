"""Writes imported entries, unless the cluster knows better.

The import is one more caller that loads missing values (node/shard/leases.py): it takes the lease of a key,
reads the value from the source, and stores it with the lease's token. So a value that a service writes,
removes or invalidates meanwhile is not brought back, and services that ask for the key wait for the import
instead of asking their database.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress

from cacheservice.client import Client
from cacheservice.client.client import parts
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.clock import Clock
from cacheservice.errors import (
    AnswerTooLarge,
    CacheServiceError,
    DeadlineExceeded,
    InvalidArgument,
    Overloaded,
    ResourceExhausted,
    Unavailable,
    WrongKind,
)
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.tools.importers.source import SourceValue
from cacheservice.tools.importers.tally import KeyTally, reason_of
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import from_status

ReadSource = Callable[[list[str]], Awaitable[Mapping[str, SourceValue]]]
"""Reads the values of some keys, named as in the cluster, from the source."""
Postponed = dict[str, CacheServiceError | None]
"""Keys to try again, with the error; None if another caller is loading the value."""

ABOVE_MESSAGE = "entry is larger than a message to the nodes may be (max_message_bytes)"

TRANSIENT = (Unavailable, DeadlineExceeded, Overloaded)
"""Errors of nodes that may do tomorrow what they do not do today."""
_NO_TOKEN = b""

_RELEASED_AT_A_TIME = 32


class EntryWriter:
    """Writes through any node of the cluster."""

    def __init__(self, client: Client, clock: Clock, *, overwrite: bool = False) -> None:
        """With `overwrite`, the source's values replace whatever the cluster has."""
        self._nodes = client.nodes
        self._clock = clock
        self._overwrite = overwrite

    async def write(self, keys: list[str], read: ReadSource, tally: KeyTally) -> Postponed:
        """Writes the entries and counts them in `tally`. Returns those that it could not decide about.

        Raises what the cluster returns for all keys alike, such as Unauthenticated.
        """
        if self._overwrite:
            tokens, postponed = dict.fromkeys(keys, _NO_TOKEN), Postponed()
        else:
            tokens, postponed = await self._claim(keys, tally)
        unused = dict(tokens)
        try:
            requests: list[pb.SetRequest] = []
            values = await read(list(tokens)) if tokens else {}
            now = self._clock.now_ms()
            for key, token in tokens.items():
                found = values.get(key)
                if found is None or found.has_expired(now):
                    tally.gone += 1
                elif found.unfit:
                    self._leave_out(key, found.unfit, tally)
                else:
                    requests.append(self._request(key, found, token, now))
                    del unused[key]
            failed = await self._store(requests, values, tally)
            # The next attempt takes these leases again.
            unused |= {key: tokens[key] for key in failed}
            postponed |= failed
        finally:
            await release_leases(self._nodes, unused)
        return postponed

    async def _claim(self, keys: list[str], tally: KeyTally) -> tuple[dict[str, bytes], Postponed]:
        """Takes the leases of keys without a value. Returns their tokens, and the keys to try again."""
        request = pb.BatchGetRequest(keys=keys, lease=pb.LeaseOptions(spares_origin=True))
        try:
            answer = await self._nodes.call(
                lambda node, timeout: node.cache.BatchGet(request, timeout=timeout), repeatable=True
            )
        except TRANSIENT as error:
            return {}, dict.fromkeys(keys, error)
        tokens: dict[str, bytes] = {}
        unwanted: dict[str, bytes] = {}
        postponed: Postponed = {}
        for key, result in zip(keys, answer.results, strict=True):
            found = result.response
            token = found.lease_token
            if result.HasField("error"):
                why = from_status(result.error)
                if isinstance(why, AnswerTooLarge | WrongKind):  # There is a value, then.
                    tally.kept += 1
                else:
                    self._refused(key, why, tally, postponed)
            elif found.outcome in (pb.GET_OUTCOME_HIT, pb.GET_OUTCOME_ABSENT):
                tally.kept += 1
                if token:  # The entry is due to be refreshed early, from the services' own origin.
                    unwanted[key] = token
            elif token or found.HasField("load_failure"):
                tokens[key] = token
            elif found.outcome == pb.GET_OUTCOME_STALE:
                tally.kept += 1
            else:
                postponed[key] = None
        await release_leases(self._nodes, unwanted)
        return tokens, postponed

    def _request(self, key: str, found: SourceValue, token: bytes, now: int) -> pb.SetRequest:
        ttl = min(MAX_TTL_SECONDS, (found.expires_ms - now) / 1_000) if found.expires_ms else 0
        if token:
            request = pb.SetRequest(key=key, value=found.value, ttl_seconds=ttl, lease_token=token)
        else:
            request = pb.SetRequest(
                key=key, value=found.value, ttl_seconds=ttl, if_absent=not self._overwrite
            )
        if found.is_collection:
            request.collection = True
        return request

    async def _store(
        self, requests: Sequence[pb.SetRequest], values: Mapping[str, SourceValue], tally: KeyTally
    ) -> Postponed:
        """Writes the entries and counts them. Returns those to try again."""
        if not requests:
            return {}
        batch = pb.BatchSetRequest(requests=requests)
        try:
            answer = await self._nodes.call(
                lambda node, timeout: node.cache.BatchSet(batch, timeout=timeout), repeatable=True
            )
        except TRANSIENT as error:
            return {request.key: error for request in requests}
        except (ResourceExhausted, InvalidArgument):
            # The message as a whole is too large.
            if len(requests) == 1:
                self._leave_out(requests[0].key, ABOVE_MESSAGE, tally)
                await release_leases(self._nodes, {requests[0].key: requests[0].lease_token})
                return {}
            alone = [await self._store([request], values, tally) for request in requests]
            return {key: error for postponed in alone for key, error in postponed.items()}
        postponed: Postponed = {}
        refused: dict[str, bytes] = {}
        for request, result in zip(requests, answer.results, strict=True):
            key = request.key
            if result.HasField("error"):
                self._refused(key, from_status(result.error), tally, postponed)
                if key not in postponed:
                    refused[key] = request.lease_token
            elif result.response.outcome == pb.SET_OUTCOME_STORED:
                tally.imported += 1
                if lost := values[key].lost:
                    tally.has_lost(lost, key)
            elif result.response.reason == pb.NOT_STORED_REASON_LEASE_UNKNOWN:
                postponed[key] = None
            else:
                tally.kept += 1
        await release_leases(self._nodes, refused)
        return postponed

    def _refused(self, key: str, error: CacheServiceError, tally: KeyTally, postponed: Postponed) -> None:
        """Leaves out the key, unless it is worth another try."""
        if isinstance(error, TRANSIENT):
            postponed[key] = error
        else:
            self._leave_out(key, reason_of(error), tally)

    def _leave_out(self, key: str, reason: str, tally: KeyTally) -> None:
        tally.leave_out(reason, key)


async def release_leases(nodes: Nodes, tokens: Mapping[str, bytes]) -> None:
    """Gives leases back, so that nobody waits for them. If nodes do not answer, the leases expire."""

    async def release(key: str, token: bytes) -> None:
        request = pb.ReleaseLeaseRequest(key=key, lease_token=token)
        await nodes.call(
            lambda node, timeout: node.cache.ReleaseLease(request, timeout=timeout), repeatable=True
        )

    held = [(key, token) for key, token in tokens.items() if token]
    with suppress(CacheServiceError):
        for some in parts(held, _RELEASED_AT_A_TIME):
            await asyncio.gather(*(release(key, token) for key, token in some))
