"""Divides the keys of an export into sections, each with a layout of its own.

The first sections have the keys of each guarantee that are spread over the ring. Each colocated namespace
follows as a section with a single arc. So a key's position, and with it its partition, is the same whether or
not its namespace is colocated.
"""

from typing import Final
from zlib import crc32

from cacheservice.errors import NotReady
from cacheservice.keys import DATABASE_0
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.shard.colocation import Colocation

MAX_SECTIONS: Final = 127
"""A section's number is the first byte of a signed integer."""
_SPREAD: Final = int(Guarantee.STRICT) + 1


class Sections:
    """The sections of the current term, by number."""

    def __init__(self, namespaces: Namespaces, colocation: Colocation) -> None:
        self._namespaces = namespaces
        self._colocation = colocation

    @property
    def count(self) -> int:
        return _SPREAD + len(self._colocation.names)

    def digest(self) -> int:
        """Returns a 32-bit checksum that stays the same as long as each key is in the same section."""
        return crc32(":".join(self._colocation.names).encode())

    def of(self, key: str) -> int:
        names = self._colocation.names
        if names and (name := self._colocation.placed_in(key)) in names:
            return _SPREAD + names.index(name)
        return int(self._namespaces.of(key).guarantee)

    def with_prefix(self, prefix: str) -> list[int]:
        """Returns the sections that may have keys with the prefix, in ascending order."""
        if self.count > MAX_SECTIONS:
            raise NotReady("the nodes colocate too many different namespaces; give them the same settings")
        if ":" in prefix:
            return [self.of(prefix)]
        return sorted([int(each) for each in self._namespaces.guarantees]) + [
            _SPREAD + place
            for place, name in enumerate(self._colocation.names)
            if name == DATABASE_0 or name.startswith(prefix)
        ]

    def common_prefix(self, section: int) -> str:
        """Returns a prefix that is placed like all keys of a colocated section; "" for any other."""
        return "" if section < _SPREAD else f"{self._colocation.names[section - _SPREAD]}:"

    def guarantee(self, section: int) -> Guarantee:
        prefix = self.common_prefix(section)
        return self._namespaces.of(prefix).guarantee if prefix else Guarantee(section)

    def placed_by(self, section: int) -> Guarantee:
        prefix = self.common_prefix(section)
        return self._namespaces.of(prefix).placed_by if prefix else Guarantee(section)

    def has_noeviction(self, section: int, prefix: str) -> bool:
        """Whether the section has volatile `noeviction` keys with the prefix."""
        if self.common_prefix(section):
            return self.placed_by(section) is Guarantee.NOEVICTION
        names = self._namespaces.noeviction_names(prefix) if section == Guarantee.VOLATILE else []
        return any(name not in self._colocation.names for name in names)
