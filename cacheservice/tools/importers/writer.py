"""Writes imported entries without overwriting newer data in the cluster.

The writer acts as a loader (node/loading/leases.py): it takes a key's lease, reads the source, and writes
with the lease token. So concurrent writes, deletes and invalidations win, and readers wait for the import
instead of querying their database.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import batched

from cacheservice.client import Client
from cacheservice.client.cluster.nodes import Nodes
from cacheservice.clock import Clock
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import (
    TRANSIENT,
    AnswerTooLarge,
    CacheServiceError,
    InvalidArgument,
    ResourceExhausted,
    WrongKind,
)
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.tools.importers.arrivals import arrival
from cacheservice.tools.importers.source import SourceValue
from cacheservice.tools.importers.tally import KeyTally, reason_of
from cacheservice.tools.importers.uploads import each_of, upload
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire.status import from_status

ReadSource = Callable[[list[str]], Awaitable[Mapping[str, SourceValue]]]
"""Reads the values of some keys, named as in the cluster, from the source."""
Postponed = dict[str, CacheServiceError | None]
"""Keys to retry, each with its error, or with None after a lease conflict."""

EXCEEDS_MESSAGE_LIMIT = "entry is larger than a message to the nodes may be (max_message_bytes)"

_NO_TOKEN = b""

_RELEASED_AT_A_TIME = 32
RENEW_SECONDS = 3.0
"""Interval at which leases are renewed, because a large collection can take minutes."""


class EntryWriter:
    """Writes batches of imported entries to the cluster, under leases unless it may overwrite."""

    def __init__(self, client: Client, clock: Clock, *, overwrite: bool = False) -> None:
        """With `overwrite`, the source's values replace whatever the cluster has."""
        self._client = client
        self._nodes = client.nodes
        self._clock = clock
        self._overwrite = overwrite

    async def write(self, keys: list[str], read: ReadSource, tally: KeyTally) -> Postponed:
        """Imports the keys, and counts the outcomes in `tally`. Returns the keys to retry.

        Raises permanent errors that affect the whole call, such as Unauthenticated.
        """
        if self._overwrite:
            tokens, postponed = dict.fromkeys(keys, _NO_TOKEN), Postponed()
        else:
            tokens, postponed = await self._claim(keys, tally)
        with renewing(self._nodes, tokens):
            return postponed | await self._write_claimed(tokens, read, tally)

    async def _write_claimed(self, tokens: dict[str, bytes], read: ReadSource, tally: KeyTally) -> Postponed:
        unused = dict(tokens)
        try:
            requests: list[driver_pb2.SetRequest] = []
            values = await read(list(tokens)) if tokens else {}
            now = self._clock.now_ms()
            for key, token in tokens.items():
                found = values.get(key)
                if found is None or found.has_expired(now):
                    tally.gone += 1
                elif found.skip_reason:
                    tally.leave_out(found.skip_reason, key)
                else:
                    requests.append(self._request(key, found, token, now))
                    del unused[key]
            failed = await self._store(requests, values, tally)
            # The next attempt takes these leases again.
            unused |= {key: tokens[key] for key in failed}
        finally:
            await release_leases(self._nodes, unused)
        return failed

    async def _claim(self, keys: list[str], tally: KeyTally) -> tuple[dict[str, bytes], Postponed]:
        """Takes the leases of keys without a value. Returns their tokens, and the keys to retry."""
        request = driver_pb2.BatchGetRequest(keys=keys, lease=driver_pb2.LeaseOptions(spares_origin=True))
        try:
            response = await self._nodes.call(
                lambda node, timeout: node.driver.BatchGet(request, timeout=timeout), idempotent=True
            )
        except TRANSIENT as error:
            return {}, dict.fromkeys(keys, error)
        tokens: dict[str, bytes] = {}
        unwanted: dict[str, bytes] = {}
        postponed: Postponed = {}
        for key, result in zip(keys, response.results, strict=True):
            found = result.response
            token = found.lease_token
            if result.HasField("error"):
                why = from_status(result.error)
                if isinstance(why, AnswerTooLarge | WrongKind):  # Both imply that the key exists.
                    tally.kept += 1
                    tally.arrivals.append(arrival(key, 0))
                else:
                    self._record_error(key, why, tally, postponed)
            elif found.outcome in (pb.GET_OUTCOME_HIT, pb.GET_OUTCOME_ABSENT):
                tally.kept += 1
                tally.arrivals.append(arrival(key, found.ttl_seconds))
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

    def _request(self, key: str, found: SourceValue, token: bytes, now: int) -> driver_pb2.SetRequest:
        ttl = _ttl_seconds(found, now)
        if token:
            request = driver_pb2.SetRequest(key=key, value=found.value, ttl_seconds=ttl, lease_token=token)
        else:
            request = driver_pb2.SetRequest(
                key=key, value=found.value, ttl_seconds=ttl, if_absent=not self._overwrite
            )
        if found.is_collection:
            request.collection = True
        return request

    async def _store(
        self, requests: Sequence[driver_pb2.SetRequest], values: Mapping[str, SourceValue], tally: KeyTally
    ) -> Postponed:
        """Sends the writes, and counts the outcomes in `tally`. Returns the keys to retry."""
        small = [request for request in requests if values[request.key].pieces is None]
        postponed = await self._store_batch(small, tally)
        for request in requests:
            if values[request.key].pieces is not None:
                postponed |= await self._store_large(request, values[request.key], tally)
        return postponed

    async def _store_large(
        self, request: driver_pb2.SetRequest, found: SourceValue, tally: KeyTally
    ) -> Postponed:
        assert found.pieces is not None
        key, now, postponed = request.key, self._clock.now_ms(), Postponed()
        request.ttl_seconds = _ttl_seconds(found, now)
        pieces = each_of(() if found.has_expired(now) else found.pieces)
        try:
            response = await upload(self._client, request, pieces, found.pieces.contents_bytes)
        except CacheServiceError as error:
            self._record_error(key, error, tally, postponed)
        else:
            if response is not None:
                _record_outcome(request, response, tally, postponed)
                return postponed
            tally.gone += 1
        if not postponed:
            await release_leases(self._nodes, {key: request.lease_token})
        return postponed

    async def _store_batch(self, requests: Sequence[driver_pb2.SetRequest], tally: KeyTally) -> Postponed:
        if not requests:
            return {}
        batch = driver_pb2.BatchSetRequest(requests=requests)
        try:
            response = await self._nodes.call(
                lambda node, timeout: node.driver.BatchSet(batch, timeout=timeout), idempotent=True
            )
        except TRANSIENT as error:
            return {request.key: error for request in requests}
        except ResourceExhausted, InvalidArgument:
            # The message as a whole is too large.
            if len(requests) == 1:
                tally.leave_out(EXCEEDS_MESSAGE_LIMIT, requests[0].key)
                await release_leases(self._nodes, {requests[0].key: requests[0].lease_token})
                return {}
            alone = [await self._store_batch([request], tally) for request in requests]
            return {key: error for postponed in alone for key, error in postponed.items()}
        postponed: Postponed = {}
        refused: dict[str, bytes] = {}
        for request, result in zip(requests, response.results, strict=True):
            key = request.key
            if result.HasField("error"):
                self._record_error(key, from_status(result.error), tally, postponed)
                if key not in postponed:
                    refused[key] = request.lease_token
            else:
                _record_outcome(request, result.response, tally, postponed)
        await release_leases(self._nodes, refused)
        return postponed

    def _record_error(
        self, key: str, error: CacheServiceError, tally: KeyTally, postponed: Postponed
    ) -> None:
        """Postpones the key after a transient error, and otherwise counts it as left out."""
        if isinstance(error, TRANSIENT):
            postponed[key] = error
        else:
            tally.leave_out(reason_of(error), key)


def _ttl_seconds(found: SourceValue, now: int) -> float:
    return min(MAX_TTL_SECONDS, (found.expires_ms - now) / 1_000) if found.expires_ms else 0


def _record_outcome(
    request: driver_pb2.SetRequest, response: driver_pb2.SetResponse, tally: KeyTally, postponed: Postponed
) -> None:
    if response.outcome == pb.SET_OUTCOME_STORED:
        tally.imported += 1
        tally.arrivals.append(arrival(request.key, request.ttl_seconds))
    elif response.reason == driver_pb2.NOT_STORED_REASON_LEASE_UNKNOWN:
        postponed[request.key] = None
    else:
        tally.kept += 1


@contextmanager
def renewing(nodes: Nodes, tokens: Mapping[str, bytes]) -> Iterator[None]:
    """Renews the leases while the block runs. On errors, they may expire."""

    async def renew() -> None:
        while any(tokens.values()):
            await asyncio.sleep(RENEW_SECONDS)
            held = [
                driver_pb2.HeldLease(key=key, lease_token=token) for key, token in tokens.items() if token
            ]
            with suppress(CacheServiceError):
                await send(driver_pb2.RenewLeasesRequest(leases=held))

    async def send(request: driver_pb2.RenewLeasesRequest) -> None:
        await nodes.call(
            lambda node, timeout: node.driver.RenewLeases(request, timeout=timeout), idempotent=True
        )

    task = asyncio.create_task(renew())
    try:
        yield
    finally:
        task.cancel()


async def release_leases(nodes: Nodes, tokens: Mapping[str, bytes]) -> None:
    """Releases unused leases, so that no reader waits for them. On errors, they are left to expire."""

    async def release(key: str, token: bytes) -> None:
        request = driver_pb2.ReleaseLeaseRequest(key=key, lease_token=token)
        await nodes.call(
            lambda node, timeout: node.driver.ReleaseLease(request, timeout=timeout), idempotent=True
        )

    held = [(key, token) for key, token in tokens.items() if token]
    with suppress(CacheServiceError):
        for some in batched(held, _RELEASED_AT_A_TIME, strict=False):
            await asyncio.gather(*(release(key, token) for key, token in some))
