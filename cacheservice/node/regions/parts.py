"""Divides a request among the primaries of its keys."""

from __future__ import annotations

from collections.abc import Sequence

from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.operations import Change
from cacheservice.node.region_rows import Row


class Part:
    """The rows of one primary, with their entries."""

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.entries: list[Change] = []
        self.positions: list[int] = []
        """The position of each row in the whole request."""


def by_primary(ownership: Ownership, rows: Sequence[Row], entries: Sequence[Change]) -> dict[str, Part]:
    """Returns the parts by node id. The rows of keys without a primary are under ""."""
    parts: dict[str, Part] = {}
    unassigned = {entry.key: entry for entry in entries}
    for position, row in enumerate(rows):
        primary = ownership.primary_of(row.name)
        part = parts.get(primary)
        if part is None:
            part = parts[primary] = Part()
        part.rows.append(row)
        part.positions.append(position)
        if row.name in unassigned:
            part.entries.append(unassigned.pop(row.name))
    return parts
