"""Large answers leave in slices, so that the event loop serves others in between."""

from collections.abc import Iterator

import pytest

from cacheservice.rpc.http2.connection import SLICE_BYTES
from cacheservice.rpc.http2.headers import DONE, trailers
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from tests.unit.rpc.both_ends import BothEnds
from tests.unit.rpc.http2.callbacks import Soon

MESSAGE = bytes(SLICE_BYTES // 8)
COUNT = 4 * SLICE_BYTES // len(MESSAGE)


@pytest.fixture
def soon() -> Soon:
    return Soon()


@pytest.fixture
def ends(soon: Soon) -> Iterator[BothEnds]:
    made = BothEnds(1 << 26, 1 << 26, MemoryBudget(soon=soon))
    made.deliver_all()
    yield made
    made.close()


def test_each_turn_sends_one_slice_and_small_responses_pass(ends: BothEnds, soon: Soon) -> None:
    (_, of_large), (large, writing) = ends.opened()
    (_, of_small), (small, _) = ends.opened()
    ends.server.paused(True)
    for _ in range(COUNT):
        large.send(MESSAGE)
    ends.server.paused(False)
    small.send(b"small")
    ends.deliver_all()
    assert of_small.messages == [b"small"]
    told = writing.writable_calls
    for slices in (1, 2, 3):
        assert len(of_large.messages) <= slices * COUNT // 4 + 1
        assert large.is_blocked
        soon.step()
        ends.deliver_all()
    soon.run()
    assert writing.writable_calls == told + 1
    large.finish(trailers(DONE))
    ends.deliver_all()
    assert of_large.messages == [MESSAGE] * COUNT
    assert ends.server.budget.held == 0


def test_nothing_more_is_sent_once_the_connection_is_lost(ends: BothEnds, soon: Soon) -> None:
    _, (large, _) = ends.opened()
    large.send_response_parts([bytes(4 * SLICE_BYTES)], trailers(DONE))
    ends.server.lost("gone")
    sent = ends.from_server.on_the_way
    assert soon.run()
    assert ends.from_server.on_the_way == sent < 2 * SLICE_BYTES
    assert ends.server.budget.held == 0
