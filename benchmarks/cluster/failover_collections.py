"""Lists, sorted sets and hashes that are written to while nodes are killed."""

from collections import Counter, defaultdict
from typing import Protocol

from benchmarks.harness.nodes import COPIES
from cacheservice import Client
from cacheservice.client.collections.collection import CollectionWrite

_COUNTED_IN_A_FIELD = 30
"""Digits to the base of 4 that a field of 64 bits has room for."""


class Kind(Protocol):
    """A kind of collection, each of whose writes leaves its number in it."""

    async def write(self, client: Client, key: str, number: int) -> CollectionWrite: ...

    async def numbers(self, client: Client, key: str) -> Counter[int]:
        """How often each write is there."""
        ...


class Pushes:
    """Each write appends its number to a list."""

    async def write(self, client: Client, key: str, number: int) -> CollectionWrite:
        return await client.list(key).push(b"%d" % number)

    async def numbers(self, client: Client, key: str) -> Counter[int]:
        return Counter(map(int, await client.list(key).range()))


class Additions:
    """Each write adds its number to a sorted set."""

    async def write(self, client: Client, key: str, number: int) -> CollectionWrite:
        return await client.sorted_set(key, member=int).add({number: number})

    async def numbers(self, client: Client, key: str) -> Counter[int]:
        return Counter(number for number, _ in await client.sorted_set(key, member=int).range())


class Increments:
    """Each write adds a power of 4 to a field of a hash: the digits of the sum tell how often it did."""

    async def write(self, client: Client, key: str, number: int) -> CollectionWrite:
        field, digit = divmod(number, _COUNTED_IN_A_FIELD)
        return await client.hash(key).incr(str(field), 4**digit)

    async def numbers(self, client: Client, key: str) -> Counter[int]:
        found: Counter[int] = Counter()
        for field, value in (await client.hash(key).all()).items():
            for digit in range(_COUNTED_IN_A_FIELD):
                found[int(field) * _COUNTED_IN_A_FIELD + digit] = int(value) // 4**digit % 4
        return +found


KINDS: tuple[Kind, ...] = (Pushes(), Additions(), Increments())


class OurCollections:
    """A collection for each key, by turns of each kind, in which every write has to be found exactly once."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._promised: defaultdict[str, set[int]] = defaultdict(set)
        self._writes = 0
        self._on_fewer_nodes = 0
        self.missing: set[tuple[str, int]] = set()
        self.doubled: set[tuple[str, int]] = set()

    async def read(self, key: str) -> int | None:
        """The last write, or the one before the first acknowledged write that is missing."""
        found = await _kind_of(key).numbers(self._client, key)
        promised = self._promised[key]
        missing = promised - set(found)
        promised -= missing  # Each counts once.
        self.missing |= {(key, number) for number in missing}
        self.doubled |= {(key, number) for number, times in found.items() if times > 1}
        if missing:
            return min(missing) - 1
        return max(found, default=None)

    async def write(self, key: str, counter: int) -> bool:
        result = await _kind_of(key).write(self._client, key, counter)
        self._writes += 1
        if result.replicas < COPIES:
            self._on_fewer_nodes += 1
            return False
        self._promised[key].add(counter)
        return True

    def notes(self) -> dict[str, str]:
        return {
            "writes acknowledged": f"{self._writes:,}",
            "  by one node alone": f"{self._on_fewer_nodes:,}",
            "  by two, and missing": _by_kind(self.missing),
            "  found more than once": _by_kind(self.doubled),
        }


def _kind_of(key: str) -> Kind:
    return KINDS[int(key.rpartition(":")[2]) % len(KINDS)]


def _by_kind(writes: set[tuple[str, int]]) -> str:
    counts = Counter(type(_kind_of(key)).__name__ for key, _ in writes)
    return ", ".join(f"{kind} {count:,}" for kind, count in counts.items()) or "0"
