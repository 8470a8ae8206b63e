"""A shard with a manual clock, and without compression."""

from random import Random

from cacheservice.clock import ManualClock
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import Get, GetOutcome, Operation, Set, SetResult, Success
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Store


class Fixture:
    def __init__(self, max_bytes: int = 1 << 20, namespaces: Namespaces | None = None) -> None:
        self.clock = ManualClock()
        store = Store(max_bytes)
        self.shard = Shard("n1", store, self.clock, namespaces or Namespaces(), Random(1))

    def do(self, operation: Operation) -> Success:
        return writing.apply(self.shard, operation)[0]

    def set(self, key: str, value: bytes = b"v", **fields: object) -> SetResult:
        result = self.do(Set(key, value, **fields))  # type: ignore[arg-type]
        assert isinstance(result, SetResult)
        return result

    def value(self, key: str) -> bytes | None:
        found = reading.get(self.shard, Get(key))
        return None if found.outcome is GetOutcome.MISS else bytes(found.value)
