"""What waits for a node that the tests play."""

import asyncio
from collections.abc import Callable
from typing import Any

from cacheservice.client.batching.batch import Batch, LeasedReadBatch
from cacheservice.client.batching.batcher import Batcher
from cacheservice.driver.v1 import driver_pb2 as pb

TIMES = (1.0, 0.5)


def nowhere(key: str, token: bytes) -> None:
    """Where a lease goes that no test looks for."""


def pending(release_lease: Callable[[str, bytes], None] = nowhere, *, nearest: bool = False) -> Batcher:
    loop = asyncio.get_running_loop()
    return Batcher(loop.create_future, lambda: TIMES, LeasedReadBatch, release_lease, nearest=nearest)


def taken(
    waiting: Batcher, in_flight: int = 0, multi_key_in_flight: int = 0, *, has_writes_in_flight: bool = False
) -> list[Any]:
    batches: list[Batch] = []
    while some := waiting.take(
        True, True, in_flight, multi_key_in_flight, has_writes_in_flight=has_writes_in_flight
    ):
        batches += some
    return batches


def request_of(batch: Batch) -> pb.ExchangeRequest:
    request = pb.ExchangeRequest()
    batch.fill(request, 9, 100)
    return request
