"""A rolling update of pods whose memory is full, and what it costs those who read by Zipf's law."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from random import Random
from typing import Any

from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.ring import Ring, RingMember
from cacheservice.tools.loadgen.zipf import zipf
from tests.e2e.deploy.rendering import Object, settings
from tests.e2e.pods import StatefulSet
from tests.e2e.processes import stored_versions

ALPHA = 0.99
READERS = 2
KEYS_A_READ = 200
FILLED_AT_A_TIME = 2_000
ASKED_AT_A_TIME = 5_000
WARM_UP = 3
"""Number of reads for each key, after which the hit ratio is steady."""
SAMPLE = 100_000
"""Number of reads for a hit ratio."""
OVERHEAD_BYTES = 100
"""About what an entry takes besides its value."""
TIMEOUT_SECONDS = 10.0


class Readers:
    """Cache-aside readers with Zipf-distributed keys."""

    def __init__(self, client: Client, keys: int, value: bytes) -> None:
        self.keys = [f"key:{rank}" for rank in range(keys)]
        """The most popular first."""
        self.failures: list[str] = []
        self._client = client
        self._value = value
        self._reads = self._hits = 0

    async def fill(self) -> None:
        """Writes all keys, the most popular last."""
        for some in _slices(self.keys[::-1], FILLED_AT_A_TIME):
            await self._write(some)

    @asynccontextmanager
    async def reading(self) -> Any:
        tasks = [asyncio.create_task(self._read(Random(number))) for number in range(READERS)]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def hit_ratio_of(self, reads: int) -> float:
        """Returns the hit ratio of the next `reads` reads."""
        began, hits = self._reads, self._hits
        while self._reads < began + reads:
            await asyncio.sleep(0.05)
        return (self._hits - hits) / (self._reads - began)

    async def hit_ratio_during(self, work: Callable[[], object]) -> float:
        """Runs `work` in a thread, and returns the hit ratio during that time."""
        began, hits = self._reads, self._hits
        await asyncio.to_thread(work)
        return (self._hits - hits) / (self._reads - began)

    async def _read(self, random: Random) -> None:
        draw = zipf(len(self.keys), ALPHA, random)
        while True:
            asked = [self.keys[draw()] for _ in range(KEYS_A_READ)]
            found = await self._client.get_many(dict.fromkeys(asked), return_errors=True)
            self._note(found)
            self._reads += len(asked)
            self._hits += sum(key in found for key in asked)
            await self._write(dict.fromkeys(key for key in asked if key not in found))

    async def _write(self, keys: Any) -> None:
        self._note(await self._client.set_many(dict.fromkeys(keys, self._value), return_errors=True))

    def _note(self, results: dict[str, Any]) -> None:
        self.failures += [
            f"{key}: {result!r}" for key, result in results.items() if isinstance(result, CacheServiceError)
        ]


@dataclass(frozen=True)
class Loss:
    """The entries lost in a rolling update."""

    entries: int
    of: int
    without_room: int
    """How many entries did not fit into their primary's memory while a pod was away."""
    share_of_reads: float
    """Of all reads, those that ask for one of the lost entries."""


@dataclass(frozen=True)
class Outcome:
    """Results of two rolling updates of full pods: one under load, one idle."""

    before: float
    """The hit ratio before the first update."""
    during: float
    after: float
    loss: Loss
    """The entries lost in the second update."""
    failures: list[str]


async def update_full_pods(pods: StatefulSet, objects: Sequence[Object], value_bytes: int) -> Outcome:
    """Fills the pods, which were made of these objects, reads for a while, and updates them twice."""
    # As many as all pods together could hold once.
    keys = len(pods.pods) * settings(objects).max_memory // (value_bytes + OVERHEAD_BYTES)
    async with Client(pods.addresses, timeout=TIMEOUT_SECONDS) as client:
        readers = Readers(client, keys, bytes(value_bytes))
        await readers.fill()
        async with readers.reading():
            await readers.hit_ratio_of(WARM_UP * keys)
            before = await readers.hit_ratio_of(SAMPLE)
            during = await readers.hit_ratio_during(lambda: pods.roll_out(objects, ready_within=600))
            after = await readers.hit_ratio_of(SAMPLE)
    loss = await asyncio.to_thread(_lost_by_update, pods, objects, readers.keys)
    return Outcome(before, during, after, loss, readers.failures)


def _lost_by_update(pods: StatefulSet, objects: Sequence[Object], keys: Sequence[str]) -> Loss:
    """Performs a rolling update and counts the lost entries. `keys` are ordered by popularity."""
    before = _held(pods, keys)
    pods.roll_out(objects, ready_within=600)
    found = _found(before)
    lost = found - _found(_held(pods, keys))
    weights = {key: (rank + 1) ** -ALPHA for rank, key in enumerate(keys)}
    share = sum(weights[key] for key in lost) / sum(weights.values())
    return Loss(len(lost), len(found), _without_room(before), share)


def _without_room(held: dict[str, set[str]]) -> int:
    """How many entries are too many for their primary, while the pod that is missed most is away.

    The pods' shares of the ring differ, and room on another pod is of no use: reads go to the primary.
    """
    room = max(map(len, held.values()))
    keys = {key for some in held.values() for key in some}
    excess = 0
    for away in held:
        ring = Ring(RingMember(node_id) for node_id in held if node_id != away)
        due = Counter(ring.owners(key, 1) for key in keys)
        excess = max(excess, sum(max(0, count - room) for count in due.values()))
    return excess


def _held(pods: StatefulSet, keys: Sequence[str]) -> dict[str, set[str]]:
    """The keys that each pod has in its store. To ask for them does not count as reading them."""
    return {
        pod.node_id: {key for some in _slices(keys, ASKED_AT_A_TIME) for key in stored_versions(pod, some)}
        for pod in pods.pods.values()
    }


def _found(held: dict[str, set[str]]) -> set[str]:
    """The keys that a reader finds: those that their primary has."""
    ring = Ring(map(RingMember, held))
    return {key for node_id, keys in held.items() for key in keys if ring.owners(key, 1) == (node_id,)}


def _slices(keys: Sequence[str], size: int) -> Iterator[Sequence[str]]:
    for start in range(0, len(keys), size):
        yield keys[start : start + size]
