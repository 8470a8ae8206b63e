"""Divides a request among the primaries of its keys."""

from collections.abc import Sequence

from cacheservice.node.changes import Change
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.outbox_records import OutboxRecord


class Part:
    """The records of one primary, with their entries."""

    def __init__(self) -> None:
        self.records: list[OutboxRecord] = []
        self.entries: list[Change] = []
        self.positions: list[int] = []
        """The position of each record in the whole request."""


def by_primary(
    ownership: Ownership, records: Sequence[OutboxRecord], entries: Sequence[Change]
) -> dict[str, Part]:
    """Returns the parts by node id. The records of keys without a primary are under ""."""
    parts: dict[str, Part] = {}
    unassigned = {entry.key: entry for entry in entries}
    for position, record in enumerate(records):
        primary = ownership.primary_of(record.name)
        part = parts.get(primary)
        if part is None:
            part = parts[primary] = Part()
        part.records.append(record)
        part.positions.append(position)
        if record.name in unassigned:
            part.entries.append(unassigned.pop(record.name))
    return parts
