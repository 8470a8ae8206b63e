"""Finds the patterns of tenants (`key_filters.of_tenant`) that cover a key, however many there are.

A tenant's removal is a prefix with a filter. With this index, past removals cost a write one look-up in all.
Removals that come together share one sweep, which searches two bytes for each key (store/tenant_column.py)
and reads no other keys.

A `Watch` reports each removal as an invalidation of all keys. Near caches drop only that tenant's copies,
except in the client that has called.
"""

from typing import Generic, TypeVar

from cacheservice.key_filters import prefix_of, tenant_in
from cacheservice.keys import tenant_of

T = TypeVar("T")


def name_of(pattern: str) -> str:
    """Returns the prefix and the mark of a tenant's pattern, and "" for any other."""
    mark = tenant_in(pattern)
    return prefix_of(pattern) + mark if mark else ""


def name_for(key: str, length: int) -> str:
    """Returns the `name_of` the pattern that would cover the key, with a prefix of this length."""
    return key[:length] + tenant_of(key[length:])


class TenantIndex(Generic[T]):
    """Holds items by the patterns of tenants."""

    def __init__(self) -> None:
        self._by_length: dict[int, dict[str, list[T]]] = {}
        """By the length of the prefix, and by `name_of`."""

    def __len__(self) -> int:
        return sum([len(names) for names in self._by_length.values()])

    def has(self, pattern: str) -> bool:
        return name_of(pattern) in self._by_length.get(len(prefix_of(pattern)), {})

    def add(self, pattern: str, item: T) -> None:
        items = self._by_length.setdefault(len(prefix_of(pattern)), {}).setdefault(name_of(pattern), [])
        if item not in items:
            items.append(item)

    def remove(self, pattern: str, item: T) -> None:
        length, name = len(prefix_of(pattern)), name_of(pattern)
        names = self._by_length[length]
        names[name].remove(item)
        if not names[name]:
            del names[name]
        if not names:
            del self._by_length[length]

    def items(self) -> list[T]:
        return [item for names in self._by_length.values() for items in names.values() for item in items]

    def covering(self, key: str) -> list[T]:
        """Returns the items whose patterns cover the key."""
        found: list[T] = []
        for length, names in self._by_length.items():
            items = names.get(name_for(key, length))
            if items is not None and length < len(key):
                found += items
        return found
