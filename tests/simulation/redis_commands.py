"""Sends a Redis command to a simulated node."""

from cacheservice.errors import CacheServiceError
from cacheservice.node.operations import TransactionResult
from cacheservice.resp.transaction import build
from tests.simulation.world import SimNode


async def call(node: SimNode, command: str) -> bytes:
    [result] = await node.serve(build([command.encode().split()], 2, 0), 5_000)
    if isinstance(result, CacheServiceError):
        raise result
    assert isinstance(result, TransactionResult)
    return result.response[0]
