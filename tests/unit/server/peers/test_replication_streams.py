"""Compressed copies on streams whose requests are refused, and that are lost and begun anew."""

import asyncio
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from cacheservice.clock import ManualClock
from cacheservice.errors import CacheServiceError, NotReady, Unavailable
from cacheservice.node.changes import Change
from cacheservice.node.collections.edit import Patch
from cacheservice.peer.v1 import peer_pb2
from cacheservice.server.codecs import replication
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.codecs.replication import ReplicaDecompressor
from cacheservice.server.peers.dispatcher import LARGE_BYTES, ReplicateRequest, Route
from cacheservice.server.peers.requests import PeerHeaders, RequestBatcher
from cacheservice.store import Dictionary, Entry, pack
from cacheservice.wire.flat import MAX_FLAT_BYTES
from cacheservice.wire.status import to_status
from tests.unit.server.peers.changes import CHANGES, MiB, held_change
from tests.unit.server.peers.streams import Call, submit


class Link:
    """A sender, and a receiver that answers a request only when the test says so."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.batcher = RequestBatcher(lambda: None)
        self.known: dict[tuple[int, str, int], Dictionary] = {}
        self.open()

    def open(self) -> None:
        self.call, self.decompressor = Call(self.batcher.receive), ReplicaDecompressor(self.known, MiB, MiB)
        self.in_flight: list[tuple[list[Change], asyncio.Future[list[Any]]]] = []
        self.batcher.opened(self.call)

    def lose(self) -> None:
        self.batcher.ended("lost", maybe_executed=True)
        for _, answer in self.in_flight:
            assert answer.exception()
        self.open()

    def send(self, changes: list[Change]) -> None:
        request = ReplicateRequest(
            Route(PeerHeaders("cluster", "n1"), "n2", 1, ""), changes, 600_000, self.clock
        )
        request.size = MAX_FLAT_BYTES * len(changes)  # A flat message has no dictionaries.
        request.kind = ""  # So that it does not wait for those before it, as if they were slow.
        self.in_flight.append((changes, submit(self.batcher, request)))
        self.batcher._send()

    def answer(self, refusal: CacheServiceError | None = None) -> list[Change] | None:
        """Returns the copies of the oldest request if it is accepted, which must be those that were sent."""
        request, (changes, answer) = self.call.sent.get_nowait(), self.in_flight.pop(0)
        arrived: list[Any] = replication.from_proto(
            request.replicate.copies, self.clock.now_ms(), Bounds(MiB, 2)
        )
        try:
            if refusal is None:
                self.decompressor.decompress(arrived, request.compressed)
        except Unavailable as error:
            refusal = error
        response = peer_pb2.PeerServiceExchangeResponse(request_id=request.request_id, takes_compressed=True)
        if refusal is not None:
            response.error.CopyFrom(to_status(refusal))
        self.call.respond(response.SerializeToString())
        if answer.exception():
            return None
        assert [(each.key, each.packed) for each in arrived] == [(each.key, each.packed) for each in changes]
        for held in (each.compressed for each in arrived if each.compressed):
            assert held.dictionary.decompress(held.numbered(0)) == held.decompressed()
        return arrived


async def test_a_dictionary_is_sent_again_after_its_request_was_refused() -> None:
    link, changes = Link(), [held_change("person", 0)]
    for refusal in (None, NotReady("not yet"), None, None):
        link.send(changes)
        arrived = link.answer(refusal)
        assert (arrived is None) == (refusal is not None)
    assert arrived
    assert arrived[0].compressed


STEPS = st.one_of(st.lists(CHANGES, min_size=1, max_size=4), st.sampled_from(["accept", "refuse", "lose"]))


@given(st.lists(STEPS, max_size=30), st.lists(CHANGES, min_size=1, max_size=4))
def test_every_accepted_copy_can_be_read_and_copies_are_accepted_again_in_the_end(
    steps: list[list[Change] | str], last: list[Change]
) -> None:
    async def story() -> None:
        link = Link()
        for step in [last, "accept", *steps]:
            if isinstance(step, list):
                link.send(step)
            elif step == "lose":
                link.lose()
            elif link.in_flight:
                link.answer(NotReady("not yet") if step == "refuse" else None)
        while link.in_flight:
            link.answer()
        for _ in range(2):
            link.send(last)
            arrived = link.answer()
            assert arrived
        assert any(each.compressed for each in arrived or ()) == any(each.compressed for each in last)

    asyncio.run(story())


async def test_large_values_are_sent_without_a_copy() -> None:
    link = Link()
    now = link.clock.now_ms()
    entries = [
        Entry(b"a" * 3 * LARGE_BYTES, 1, now, now + 500),
        Entry(b"tagged", 2, now, tags=("t",)),
        Entry(b"", 3, now - 7),
    ]
    changes = [Change(f"k{each.version}", each.version, pack(each)) for each in entries]
    route = Route(PeerHeaders("cluster", "n1"), "n2", 1, "")
    submit(link.batcher, ReplicateRequest(route, changes, 600_000, link.clock))
    copies = (await link.call.sent.get()).replicate.copies
    arrived: list[Any] = replication.from_proto(copies, now, Bounds(MiB, 2))
    assert [(each.key, each.packed) for each in arrived] == [(each.key, each.packed) for each in changes]
    assert any(memoryview(part).obj is changes[0].packed for part in link.call.parts)


async def test_a_touched_value_arrives_as_a_patch_of_a_value() -> None:
    link = Link()
    link.send([Change("k", 2, pack(Entry(b"", 2, link.clock.now_ms())), Patch(1, [(0, 2_000)], [b""]))])
    [arrived] = link.answer() or []
    assert arrived.patch is not None
    assert (arrived.patch.base, arrived.patch.spans) == (1, [(0, 2_000)])
