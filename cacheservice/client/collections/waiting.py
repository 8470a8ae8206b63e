"""Waits at a node for a list's next element.

The wait removes nothing, so it can be cancelled, and repeated on another node. An ordinary pop follows it.
"""

from collections.abc import Awaitable
from time import monotonic
from typing import Any

from cacheservice.client.cluster.channel import NodeStubs
from cacheservice.client.loading.backend import CallPrimary
from cacheservice.driver.v1 import driver_pb2

MAX_CALL_SECONDS = 60.0
"""Longest wait in one call, so that a connection that has died in silence is noticed."""


async def wait_for_turn(call_primary: CallPrimary, key: str, began: float, until: float) -> bool:
    """See `CollectionHost.wait_for_turn`."""

    def seconds_left() -> float:
        return min(max(until - monotonic(), 0.001), MAX_CALL_SECONDS)

    def wait(node: NodeStubs, timeout: float) -> Awaitable[Any]:
        waited_ms = min(int((monotonic() - began) * 1_000), 2**32 - 1)
        request = driver_pb2.ListPopRequest(
            key=key, wait_seconds=seconds_left(), wait_only=True, waited_ms=waited_ms
        )
        return node.collection_driver.ListPop(request, timeout=timeout)

    # The first attempt gets half of the time.
    while not (await call_primary(wait, key, 2 * seconds_left())).is_due:
        if monotonic() >= until:
            return False
    return True
