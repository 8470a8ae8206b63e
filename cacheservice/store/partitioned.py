"""A store in which some namespaces have a partition of their own."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain

from cacheservice.errors import ResourceExhausted
from cacheservice.keys import namespace_of
from cacheservice.store.segment import HASH_BITS
from cacheservice.store.stats import Sample, Usage
from cacheservice.store.store import FoundEntry, Store


class PartitionedStore:
    """One Store for each configured namespace, and one for all other keys, with the interface of Store.

    The namespace of a key is the part before its first ":". Each partition has its own limit, so
    no namespace can evict another one's entries (as the pools of CacheLib: Berg et al., OSDI 2020).
    """

    def __init__(self, default: Store, by_namespace: Mapping[str, Store]) -> None:
        self.parts: Mapping[str, Store] = {"": default, **by_namespace}
        """Stores by namespace; the one for all other keys is under ""."""
        self._default = default
        self._stores = list(self.parts.values())
        self.max_bytes = sum(store.max_bytes for store in self._stores)

    def get(self, key: str, now: int) -> bytes | None:
        return self._part(key).get(key, now)

    def get_many(self, keys: list[str], now: int) -> list[bytes | None]:
        return [self._part(key).get(key, now) for key in keys]

    def recount_as_miss(self, key: str) -> None:
        self._part(key).recount_as_miss(key)

    def peek(self, key: str, now: int) -> bytes | None:
        return self._part(key).peek(key, now)

    def set(self, key: str, packed: bytes, cold: bool = False) -> None:
        self._part(key).set(key, packed, cold)

    def set_many(self, entries: Sequence[tuple[str, bytes]]) -> list[ResourceExhausted | None]:
        return [refused for entry in entries for refused in self._part(entry[0]).set_many([entry])]

    def reserve(self, count: int) -> None:
        """Does nothing, because the distribution of the `count` expected entries over partitions is unknown.

        A guess would permanently leave a partition of few large values with many empty segments. Growing on
        demand is only slower.
        """

    def delete(self, key: str) -> bool:
        return self._part(key).delete(key)

    def drop(self, key: str) -> bool:
        return self._part(key).drop(key)

    def use(self, key: str) -> None:
        self._part(key).use(key)

    def warm(self, key: str) -> None:
        self._part(key).warm(key)

    def part_of(self, key: str) -> str:
        namespace = namespace_of(key)
        return namespace if namespace in self.parts else ""

    def has_room(self, key: str, size: int) -> bool:
        return self._part(key).has_room(key, size)

    def pop_many(self, keys: Sequence[str]) -> list[bytes | None]:
        return [self._part(key).pop(key) for key in keys]

    def maintain(self, now: int) -> bool:
        return any(store.maintain(now) for store in self._stores)

    def sweep_tags(self, tags: list[str]) -> Iterator[None]:
        return chain.from_iterable(store.sweep_tags(tags) for store in self._stores)

    def sweep_tenants(self, marks: list[str]) -> Iterator[None]:
        return chain.from_iterable(store.sweep_tenants(marks) for store in self._stores)

    def sweep_prefixes(self, prefixes: list[str]) -> Iterator[None]:
        for store in self._stores:
            if own := [each for each in prefixes if ":" not in each or self._part(each) is store]:
                yield from store.sweep_prefixes(own)

    def scan(self, prefix: str, now: int, start: int = 0) -> Iterator[tuple[int, list[FoundEntry]]]:
        for base, store in self._from(start):
            if ":" in prefix and store is not self._part(prefix):
                continue
            for end, found in store.scan(prefix, now, max(start - base, 0)):
                yield base + end, [(base + position, key, packed) for position, key, packed in found]

    def walk(
        self, start: int = 0, begin: float = 0.0, end: float = 1.0
    ) -> Iterator[tuple[int, list[tuple[str, bytes]]]]:
        for base, store in self._from(start):
            for position, found in store.walk(max(start - base, 0), begin, end):
                yield base + position, found

    def keys_from(self, start: int = 0, *, skips_taken: bool = False) -> Iterator[tuple[int, list[str]]]:
        for base, store in self._from(start):
            for position, keys in store.keys_from(max(start - base, 0), skips_taken=skips_taken):
                yield base + position, keys

    def mark_all(self, mark: int) -> Iterator[int]:
        return chain.from_iterable(store.mark_all(mark) for store in self._stores)

    def mark_hottest(self, mark: int, share: float) -> Iterator[int]:
        return chain.from_iterable(store.mark_hottest(mark, share) for store in self._stores)

    def mark(self, key: str, mark: int) -> None:
        self._part(key).mark(key, mark)

    def take_marked(self, mark: int, share: float = 1.0) -> Iterator[list[str]]:
        return chain.from_iterable(store.take_marked(mark, share) for store in self._stores)

    def batches(self, size: int) -> Iterator[list[tuple[str, bytes]]]:
        return chain.from_iterable(store.batches(size) for store in self._stores)

    def sample(self) -> Iterator[Sample]:
        return chain.from_iterable(store.sample() for store in self._stores)

    def usage(self) -> Iterator[Usage]:
        return chain.from_iterable(store.usage() for store in self._stores)

    def __len__(self) -> int:
        return sum(map(len, self._stores))

    def __iter__(self) -> Iterator[str]:
        return chain.from_iterable(self._stores)

    def _from(self, start: int) -> Iterator[tuple[int, Store]]:
        """Yields each partition from scan position `start` on, with its first scan position."""
        for number in range(start >> HASH_BITS, len(self._stores)):
            yield number << HASH_BITS, self._stores[number]

    def _part(self, key: str) -> Store:
        # `namespace_of`, inlined for speed.
        namespace, colon, _ = key.partition(":")
        return self.parts.get(namespace, self._default) if colon else self._default
