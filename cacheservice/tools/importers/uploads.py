"""Stores a collection of any size in pieces; see `Upload` in driver.proto.

A collection appears only when it is complete, so one that replaces another needs room for both meanwhile.
"""

import secrets
import time
from collections.abc import AsyncIterable, AsyncIterator, Iterable

from cacheservice.client import Client
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.errors import NotReady, format_key
from cacheservice.limits import UPLOAD_ID_BYTES
from cacheservice.tools.importers.retries import call_with_retries

COMMIT_SECONDS = 120.0
"""Timeout of the last step. In a journaled or strict namespace, it waits until the replicas have a copy."""
_MIN_TTL_SECONDS = 0.001


async def upload(
    client: Client, request: pb.SetRequest, pieces: AsyncIterable[bytes], contents_bytes: int
) -> pb.SetResponse | None:
    """Executes a Set whose value is the pieces. Its time to live counts from now.

    Returns None, and stores nothing, if there is no piece or that time has ended. Raises like Set. After a
    transient error, it must be called again with all pieces.
    """
    began = time.monotonic()
    step = pb.SetRequest()
    step.CopyFrom(request)
    step.collection = True
    step.upload.id, step.upload.contents_bytes = secrets.token_bytes(UPLOAD_ID_BYTES), contents_bytes
    async for piece in pieces:
        step.value = piece
        response = await _send(client, step, None)
        if response.reason != pb.NOT_STORED_REASON_STAGED:
            return response
        step.upload.pieces += 1
    if request.ttl_seconds:
        step.ttl_seconds -= time.monotonic() - began
    if not step.upload.pieces or (request.ttl_seconds and step.ttl_seconds < _MIN_TTL_SECONDS):
        return None
    step.value, step.upload.commit = b"", True
    return await _send(client, step, COMMIT_SECONDS)


async def each_of(pieces: Iterable[bytes]) -> AsyncIterator[bytes]:
    for piece in pieces:
        yield piece


async def _send(client: Client, step: pb.SetRequest, seconds: float | None) -> pb.SetResponse:
    async def attempt() -> pb.SetResponse:
        owners = client.placement.owners(step.key) if client.placement else ()
        return await client.nodes.call(
            lambda node, timeout: node.driver.Set(step, timeout=timeout),
            idempotent=True,
            timeout=seconds,
            first=owners[0] if owners else None,
        )

    response = await call_with_retries(attempt)
    if response.reason == pb.NOT_STORED_REASON_UPLOAD_UNKNOWN:
        raise NotReady(f"the primary of {format_key(step.key)} has lost the pieces so far; send them again")
    return response
