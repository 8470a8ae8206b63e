"""A shard for the tests of leases."""

from collections.abc import Awaitable, Callable
from random import Random

from cacheservice.clock import ManualClock
from cacheservice.node.loading.interfaces import LoadingCalls
from cacheservice.node.loading.lease_waits import LeaseWaits
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    Get,
    GetResult,
    Operation,
    Release,
    ReleaseResult,
    Result,
    Set,
    SetResult,
    Success,
)
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Store

LEASE_MS, RETRY_MS = 3_000, 7_000
POLICY = NamespacePolicy(lease_ms=LEASE_MS, retry_ms=RETRY_MS, absent_ttl_ms=400)


def lease_waits(
    shard: Shard, transport: LoadingCalls, execute: Callable[[list[Get], int], Awaitable[list[Result]]]
) -> LeaseWaits:
    """Returns the waits of up to eight callers, whose polls go to `execute`."""
    leases, max_bytes = shard.loading._leases, shard.max_response_bytes
    return LeaseWaits(shard.node_id, leases, shard.clock, shard.budgets, transport, execute, 8, max_bytes)


class Fixture:
    """The shard of one node, whose callers all would load."""

    def __init__(self, policy: NamespacePolicy = POLICY) -> None:
        self.clock = ManualClock()
        store = Store(1 << 20)
        self.shard = Shard("n1", store, self.clock, Namespaces(policy), Random(1))

    def do(self, operation: Operation) -> Success:
        return writing.apply(self.shard, operation)[0]

    def read(self, key: str = "a", ticket: int = 0) -> GetResult:
        return reading.get(self.shard, Get(key, lease=True, ticket=ticket))

    def token(self, key: str = "a") -> bytes:
        lease = self.read(key).lease
        assert lease is not None
        return lease.token

    def set(self, value: bytes = b"v", **fields: object) -> SetResult:
        result = self.do(Set("a", value, **fields))  # type: ignore[arg-type]
        assert isinstance(result, SetResult)
        return result

    def release(self, token: bytes, error: str = "") -> ReleaseResult:
        result = self.do(Release("a", token, error))
        assert isinstance(result, ReleaseResult)
        return result
