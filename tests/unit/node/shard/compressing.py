"""A shard that compresses, and records to train its dictionaries."""

import json
from random import Random

from cacheservice.clock import ManualClock
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Set
from cacheservice.node.shard import writing
from cacheservice.node.shard.compression import Compression, TrainingRunner, train_inline
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Dictionary, Store, is_compressed
from cacheservice.store.curve import FIRST_RATE

SAMPLE_BYTES = 1_500
COMPRESSED = Namespaces(NamespacePolicy(is_compressed=True), {"plain": NamespacePolicy()})


def record(number: int, kind: str = "person") -> bytes:
    fields = {"number": number, f"name of {kind}": f"number {number}", f"address of {kind}": None}
    return json.dumps({**fields, f"languages of {kind}": ["de", "en"]}).encode()


class Fixture:
    """A shard that compresses, with a dictionary after some ten records."""

    def __init__(
        self,
        namespaces: Namespaces = COMPRESSED,
        run_training: TrainingRunner = train_inline,
        max_bytes: int = 1 << 24,
        curve_rate: float = FIRST_RATE,
    ) -> None:
        self.clock = ManualClock()
        self.store = Store(max_bytes, curve_rate=curve_rate)
        self.compression = Compression(self.store, namespaces, run_training, SAMPLE_BYTES, backoff=2)
        self.shard = Shard("n1", self.store, self.clock, namespaces, Random(1), compression=self.compression)

    def write(self, namespace: str, numbers: range, kind: str = "person") -> None:
        sets = [Set(f"{namespace}:{number}", record(number, kind)) for number in numbers]
        assert len(writing.apply_plain(self.shard, sets)[1]) == len(sets)

    def is_held_compressed(self, key: str) -> bool:
        held = self.store.peek(key, self.clock.now_ms())
        assert held is not None
        return is_compressed(held)

    def search(self) -> None:
        """Until all dictionaries that are not needed are dropped."""
        while self.compression.maintain():
            pass


def dictionary_of(at: Fixture, namespace: str = "a") -> Dictionary:
    dictionary = at.compression.dictionary_for(namespace)
    assert dictionary is not None
    return dictionary


def after_training(kind: str = "person") -> Fixture:
    at = Fixture()
    at.write("a", range(20), kind)
    return at
