"""Applies the filters of prefixes (key_filters.py) to keys, and finds the ones that cover a key."""

from typing import Generic, TypeVar

from cacheservice.key_filters import KeyFilter, filter_of, has_filter, prefix_of, tenant_in
from cacheservice.keys import is_in_database_0, namespace_of
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.tenant_index import TenantIndex

T = TypeVar("T")


def spares_namespace(key_filter: KeyFilter, key: str, namespaces: Namespaces) -> bool:
    """Whether the filter spares all keys of this key's namespace."""
    return (
        key_filter.spares_by_default != (namespace_of(key) in key_filter.exceptions)
        or (key_filter.only_database_0 and not is_in_database_0(key))
        or (key_filter.spares_retained and namespaces.of(key).is_retained)
    )


def _passes(key_filter: KeyFilter, key: str, namespaces: Namespaces) -> bool:
    if key_filter.shapes is None:
        return not spares_namespace(key_filter, key, namespaces)
    return key_filter.has_shape(key)


def covers_key(pattern: str, key: str, namespaces: Namespaces) -> bool:
    """Whether a prefix, with or without a filter, covers the key."""
    if not has_filter(pattern):
        return key.startswith(pattern)
    key_filter: KeyFilter = filter_of(pattern)
    return key.startswith(key_filter.prefix) and _passes(key_filter, key, namespaces)


class FilterIndex(Generic[T]):
    """Holds items by pattern, for the patterns that have a filter. It ignores all others."""

    def __init__(self, namespaces: Namespaces) -> None:
        self.is_empty = True
        self._namespaces = namespaces
        self._by_length: dict[int, dict[str, dict[str, list[T]]]] = {}
        """By the length of the prefix, by the prefix, and by the pattern."""
        self.tenants: TenantIndex[T] = TenantIndex()
        """The patterns of tenants, which `_by_length` lacks."""

    def add(self, pattern: str, item: T) -> None:
        if not has_filter(pattern):
            return
        self.is_empty = False
        if tenant_in(pattern):
            self.tenants.add(pattern, item)
        else:
            prefix = prefix_of(pattern)
            patterns = self._by_length.setdefault(len(prefix), {}).setdefault(prefix, {})
            items = patterns.setdefault(pattern, [])
            if item not in items:
                items.append(item)

    def remove(self, pattern: str, item: T) -> None:
        if self.is_empty or not has_filter(pattern):
            return
        if tenant_in(pattern):
            self.tenants.remove(pattern, item)
        else:
            self._remove(pattern, item)
        self.is_empty = not (self._by_length or len(self.tenants))

    def _remove(self, pattern: str, item: T) -> None:
        prefix = prefix_of(pattern)
        prefixes = self._by_length[len(prefix)]
        patterns = prefixes[prefix]
        patterns[pattern].remove(item)
        if not patterns[pattern]:
            del patterns[pattern]
        if not patterns:
            del prefixes[prefix]
        if not prefixes:
            del self._by_length[len(prefix)]

    def count_others(self, pattern: str) -> int:
        """Returns the number of other patterns with the same prefix, except those of tenants."""
        prefix = prefix_of(pattern)
        patterns = self._by_length.get(len(prefix), {}).get(prefix, {})
        return len(patterns) - (pattern in patterns)

    def covering(self, key: str) -> list[T]:
        """Returns the items whose patterns cover the key."""
        found = self.tenants.covering(key)
        for length, prefixes in self._by_length.items():
            patterns = prefixes.get(key[:length])
            if patterns is not None:
                for pattern, items in patterns.items():
                    if _passes(filter_of(pattern), key, self._namespaces):
                        found += items
        return found
