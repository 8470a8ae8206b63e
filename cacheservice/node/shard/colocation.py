"""Tells which keys are *together*: they always have the same owners, by hash tag or by colocation.

Only such keys may be used in one transaction or read, because one primary executes it.
"""

from collections.abc import Iterable
from typing import Final

from cacheservice.errors import InvalidArgument, format_key
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.ring import colocated_in, placement_tag

TOGETHER: Final = "keys with the same hash tag, such as {user:1}:a, or of one namespace with colocate = true"
"""What the error for keys that are not together says they must be."""


class Colocation:
    """The colocated namespaces of the current term's rings. `Ownership` keeps it current.

    While a handoff changes them, keys count as together only if they are so before and after it. Otherwise
    their new owners would differ.
    """

    def __init__(self, namespaces: Namespaces) -> None:
        self.names: list[str] = []
        """The colocated namespaces by which entries are placed now, sorted."""
        self._namespaces = namespaces
        self._placed: dict[Guarantee, frozenset[str]] = {}
        self._target: frozenset[str] = frozenset()
        self._is_changing = False

    def adopt(self, placed: dict[Guarantee, frozenset[str]], target: frozenset[str]) -> None:
        """Sets the colocated namespaces: those of each guarantee's present ring, and of the target ring."""
        self._placed, self._target = placed, target
        self._is_changing = any(each != target for each in placed.values())
        named = {name for each in placed.values() for name in each}
        self.names = sorted([name for name in named if self.placed_in(f"{name}:") == name])

    def tag_of(self, key: str) -> str:
        """Returns a text that is the same for keys that are together."""
        wanted = placement_tag(key, self._target)
        if not self._is_changing:
            return wanted
        return f"{len(wanted)}:{wanted}{placement_tag(key, self._placed_for(key))}"

    def placed_in(self, key: str) -> str:
        """Returns the key's namespace if that is colocated in the present ring; otherwise ""."""
        return colocated_in(key, self._placed_for(key))

    def namespace_of(self, key: str) -> str:
        """Returns the key's namespace if that is colocated in the present and the target ring; or ""."""
        wanted = colocated_in(key, self._target)
        return "" if self._is_changing and self.placed_in(key) != wanted else wanted

    def first_apart(self, first: str, others: Iterable[str]) -> str | None:
        """Returns the first of the others that is not together with `first`, if any."""
        tag = self.tag_of(first)
        for key in others:
            if self.tag_of(key) != tag:
                return key
        return None

    def check_together(self, first: str, others: Iterable[str]) -> None:
        """Raises InvalidArgument unless the others are together with `first`."""
        apart = self.first_apart(first, others)
        if apart is not None:
            raise InvalidArgument.of("keys", TOGETHER, f"{format_key(first)} and {format_key(apart)}")

    def split(self, keys: list[str]) -> list[list[str]]:
        """Returns the keys in lists of those that are together."""
        by_tag: dict[str, list[str]] = {}
        for key in keys:
            by_tag.setdefault(self.tag_of(key), []).append(key)
        return list(by_tag.values())

    def _placed_for(self, key: str) -> frozenset[str]:
        if not self._is_changing:
            return self._target
        return self._placed.get(self._namespaces.of(key).guarantee, self._target)
