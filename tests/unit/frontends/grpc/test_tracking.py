"""Reports of changes on a stream whose caller is behind."""

from contextlib import AsyncExitStack
from types import SimpleNamespace
from typing import Any

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.frontends.grpc.tracking import MAX_QUEUED_BYTES, StreamTracking
from cacheservice.server.gateway import Caller
from tests.unit.frontends.faults import flood_with_reports
from tests.unit.server.internals import gateway_of
from tests.unit.server.serving import started
from tests.waiting import until


async def test_reports_queue_behind_responses_up_to_a_bound(stack: AsyncExitStack) -> None:
    gateway, sent = gateway_of(await started(stack)), list[bytes]()
    context: Any = SimpleNamespace(send=sent.append, is_behind=lambda: True)
    tracking = StreamTracking(gateway, Caller(""), context, pb.TrackRequest())
    stack.callback(tracking.close)
    await until(lambda: sent)
    flood_with_reports(tracking)
    assert MAX_QUEUED_BYTES <= sum(map(len, sent)) < 2 * MAX_QUEUED_BYTES
