"""What a transaction invalidates, within a budget of memory. No I/O."""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

from cacheservice.tools.follow.mapping import Table

Row = dict[str, str | None]
"""Values by column, in PostgreSQL's text form; None is NULL. A column whose value is unknown is absent."""

MAX_BYTES: Final = 16 * 1024 * 1024
"""Budget of one transaction, and of the committed ones together."""
_TRANSACTION_BYTES: Final = 1024
_KEY_BYTES: Final = 128
_TAG_BYTES: Final = 1024
"""More than a tag's memory here, because every node keeps a range tombstone for it."""


@dataclass(slots=True)
class Names:
    """Keys and tags to invalidate."""

    keys: set[str] = field(default_factory=set)
    tags: set[str] = field(default_factory=set)
    prefixes: set[str] = field(default_factory=set)
    """Those of the templates for which a row lacked a value."""
    size: int = 0

    def add(self, name: str, *, is_tag: bool) -> None:
        names = self.tags if is_tag else self.keys
        if name not in names:
            names.add(name)
            self.size += _TAG_BYTES if is_tag else _KEY_BYTES + len(name) * (1 if name.isascii() else 4)


class Transaction:
    def __init__(self) -> None:
        self.names: defaultdict[Table, Names] = defaultdict(Names)
        self.flushes: dict[Table, str] = {}
        """Tables of which all entries are invalidated at once, each with the reason."""
        self.gradual_flushes: dict[Table, str] = {}
        """Likewise for tables of which no row is known to have changed."""
        self._size = _TRANSACTION_BYTES

    @property
    def size(self) -> int:
        return self._size

    def add(self, table: Table, rows: list[Row]) -> None:
        names = self.names[table]
        self._size -= names.size
        for template in table.templates:
            try:
                for row in rows:
                    for name in template.render(row, table.null):
                        names.add(name, is_tag=template.is_tag)
            except KeyError:
                names.prefixes.update(table.prefixes_of(template))
        self._size += names.size
        if self.size > MAX_BYTES:
            self.flush(max(self.names, key=lambda each: self.names[each].size), "large_transaction")

    def flush(self, table: Table, reason: str) -> None:
        self.flushes[table] = reason
        if table in self.names:
            self._size -= self.names.pop(table).size

    def take_over(self, other: Transaction) -> None:
        """Replaces what this one invalidates."""
        self.names, self.flushes, self.gradual_flushes = other.names, other.flushes, other.gradual_flushes
        self._size = other._size
