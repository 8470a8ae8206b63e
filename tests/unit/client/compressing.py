"""A node that compresses, and values for it."""

from cacheservice.node.operations import Set
from cacheservice.node.shard import writing
from cacheservice.node.shard.compression import train_inline
from cacheservice.server.app import NodeServer
from cacheservice.store import Dictionary, is_compressed, number_in
from tests.unit.node.shard.compressing import record
from tests.unit.server.serving import address_of

SAMPLE_BYTES = 10_000
COUNT = 50


def value(number: int, kind: str = "person") -> bytes:
    return b"".join(record(number + part, f"{kind} {part}") for part in range(4))


class Compressing:
    """A node that learns a dictionary at once, from some twenty values."""

    def __init__(self, server: NodeServer) -> None:
        self.server = server
        self.address = address_of(server)
        self.shard = server._node.shard
        self.compression = self.shard.compression
        self.compression._run_training = train_inline
        self.compression._sample_bytes = SAMPLE_BYTES

    def fill(self, prefix: str = "a:", kind: str = "person") -> dict[str, bytes]:
        """Writes values until they are compressed; returns them."""
        entries = {f"{prefix}{number}": value(number, kind) for number in range(COUNT)}
        writing.apply_plain(self.shard, [Set(*entry) for entry in entries.items()] * 2)
        assert all(map(self.dictionary_of, entries))
        return entries

    def dictionary_of(self, key: str) -> Dictionary:
        held = self.shard.store.peek(key, self.shard.clock.now_ms())
        assert held is not None
        assert is_compressed(held)
        return self.compression._dictionaries[number_in(held)]

    def stop_training(self) -> None:
        self.compression._run_training = lambda _training, _then: None
