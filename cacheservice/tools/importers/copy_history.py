"""Remembers when complete copies began, so that the next one takes only what was written since.

The record is an entry of the target. So it is found from any machine, and an emptied target gets everything
again. Its times count back from the entry's own age, so no two clocks are compared.
"""

import json
import time
from collections.abc import Sequence
from typing import Final, NamedTuple
from zlib import crc32

from cacheservice.client import Client
from cacheservice.driver.v1.driver_pb2 import SetRequest
from cacheservice.errors import FailedPrecondition, InvalidArgument
from cacheservice.tools.importers.retries import call_with_retries
from cacheservice.v1.cache_pb2 import LOCK_KIND_BEST_EFFORT, SET_OUTCOME_STORED
from cacheservice.v1.cluster_pb2 import Topology

HISTORY_KEY: Final = "cacheservice-copy:history"
MAX_COPIES: Final = 100
_ATTEMPTS: Final = 10
_TTL_SECONDS: Final = 90 * 86_400


class CompleteCopy(NamedTuple):
    """A copy that has left out nothing that it selected."""

    nodes: list[int]
    """The result of `nodes_of` for the source. A cluster that has one of these nodes is the same."""
    prefix: str
    all_namespaces: bool
    began: float
    """By time.monotonic."""

    def is_from(self, nodes: Sequence[int]) -> bool:
        return not set(nodes).isdisjoint(self.nodes)


def nodes_of(topology: Topology) -> list[int]:
    """Returns a checksum for each member. The cluster_id alone may be the default of several clusters."""
    return [
        crc32(f"{topology.cluster_id} {each.node_id} {each.address}".encode()) for each in topology.members
    ]


async def read_history(target: Client) -> list[CompleteCopy]:
    """Returns the complete copies into the target, the latest last. Raises CacheServiceError."""
    return (await _read(target))[0]


async def add_to_history(target: Client, copy: CompleteCopy) -> None:
    """Records a copy in place of earlier ones of the same entries. Raises CacheServiceError."""
    for _ in range(_ATTEMPTS):
        earlier, version = await _read(target)
        others = [each for each in earlier if not (each.is_from(copy.nodes) and each[1:3] == copy[1:3])]
        if await _write(target, [*others, copy][-MAX_COPIES:], version):
            return
    raise FailedPrecondition(f"{HISTORY_KEY} keeps changing")


async def _read(target: Client) -> tuple[list[CompleteCopy], int]:
    asked_at = time.monotonic()
    found = await call_with_retries(lambda: target.lookup(HISTORY_KEY))
    try:
        saved = [CompleteCopy(*each) for each in json.loads(found.value or b"[]")]
        return [each._replace(began=asked_at - found.age + each.began) for each in saved], found.version
    except TypeError, ValueError:  # Somebody else has written the key.
        return [], found.version


async def _write(target: Client, copies: Sequence[CompleteCopy], version: int) -> bool:
    """Returns False if another copy has changed the record since `version`."""
    now = time.monotonic()
    value = json.dumps([each._replace(began=each.began - now) for each in copies]).encode()
    request = SetRequest(key=HISTORY_KEY, value=value, ttl_seconds=_TTL_SECONDS)
    if version:
        request.if_version = version
    else:
        request.if_absent = True

    async def send() -> bool:
        done = await target.nodes.call(
            lambda node, timeout: node.driver.Set(request, timeout=timeout), idempotent=False
        )
        return bool(done.outcome == SET_OUTCOME_STORED)

    request.lock, request.exact_ttl = LOCK_KIND_BEST_EFFORT, True  # So it is not evicted.
    try:
        return await send()
    except InvalidArgument:  # The namespace has a lower max_ttl_seconds, or travels to other regions.
        request.ClearField("lock")
        request.exact_ttl = False
        return await send()
