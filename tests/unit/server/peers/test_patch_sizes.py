"""The size of a replicated patch decides how it travels, although its change has only an entry's header."""

import asyncio
from types import SimpleNamespace
from typing import Any

from cacheservice.clock import SystemClock
from cacheservice.limits import MAX_COMBINED_BYTES
from cacheservice.node.changes import Change
from cacheservice.node.collections.edit import Patch
from cacheservice.peer.v1.peer_pb2 import PeerServiceExchangeRequest
from cacheservice.rpc.deadlines import ServerClock
from cacheservice.server.peers.dispatcher import ReplicateRequest, Route
from cacheservice.server.peers.requests import PeerHeaders, RequestBatcher
from cacheservice.store.entry import Entry, pack
from tests.unit.server.codecs.copies import changes_in


async def first_message(inserts: list[bytes]) -> PeerServiceExchangeRequest:
    """Queues a patch for each insert, opens the stream, and returns the first message on it."""
    sent: asyncio.Queue[bytes] = asyncio.Queue()
    stream = SimpleNamespace(is_blocked=False, send=lambda message, _is_alone: sent.put_nowait(message))
    stream.send_parts = lambda parts: sent.put_nowait(b"".join(parts))
    call: Any = SimpleNamespace(stream=stream, clock=ServerClock())
    batcher, route = RequestBatcher(lambda: None), Route(PeerHeaders("cluster", "n1"), "n2", 1, "")
    head = pack(Entry(b"", 2, created=1, collection=True))
    for insert in inserts:
        change = Change("list", 2, head, Patch(1, [(0, 10)], [insert]))
        batcher.submit(ReplicateRequest(route, [change], 60_000, SystemClock()))
    batcher.opened(call)
    message = await sent.get()
    for request in batcher.outstanding:
        request.future.cancel()
    batcher.ended("the test is over", maybe_executed=False)
    return PeerServiceExchangeRequest.FromString(message)


async def test_small_patch_travels_flat() -> None:
    assert (await first_message([b"x"])).HasField("flat")


async def test_patch_that_is_too_large_for_a_flat_message_travels_as_a_batch() -> None:
    insert = bytes(2 * 1024 * 1024)
    message = await first_message([insert])
    [change] = changes_in(message)
    assert message.HasField("replicate")
    assert change.patch is not None
    assert change.patch.inserts == [insert]


async def test_waiting_patches_are_combined_only_up_to_the_limit() -> None:
    message = await first_message([bytes(MAX_COMBINED_BYTES // 2)] * 10)
    assert len(changes_in(message)) == 2
