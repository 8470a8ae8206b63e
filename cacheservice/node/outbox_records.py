"""Outbox records: what a region has to tell its peers. Each names a change, but contains no value."""

from typing import Final

from mypy_extensions import mypyc_attr

VALUE: Final = 0
"""Kind of record: a key of a `copy` namespace was written or loaded."""
REMOVAL: Final = 1
"""Kind of record: a key was deleted, or written in an `invalidate` namespace."""
TAG: Final = 2
"""Kind of record: a tag was invalidated, which may be `DATABASE_0_TAG`.

`kind < TAG` means the record of a key; all nodes hold the others.
"""
PREFIX: Final = 3
"""Kind of record: a prefix was invalidated."""
GAP: Final = 4
"""Kind of record: records for the named region were lost, so it must compare its entries."""
WARMING: Final = 5
"""Kind of record: entries are to be pulled from the named region. It never leaves its cluster."""


@mypyc_attr(acyclic=True)
class OutboxRecord:
    """One change. It is never modified. `version`, `serial` and `known` have a meaning only in a cluster."""

    __slots__ = (
        "hold_id",
        "kind",
        "known",
        "name",
        "over_ms",
        "path",
        "serial",
        "stamp",
        "version",
        "written",
    )

    def __init__(
        self,
        kind: int,
        name: str,
        stamp: int,
        written: int,
        path: tuple[str, ...],
        version: int = 0,
        serial: int = 0,
        known: tuple[str, ...] = (),
        over_ms: int = 0,
        hold_id: int = 0,
    ) -> None:
        self.kind = kind
        self.name = name
        """The key, tag, prefix or region."""
        self.stamp = stamp
        """The change's version in the region where it was made."""
        self.written = written
        """Equal to `stamp`, except for a load or touch: the stamp of the last write before it, or 0."""
        self.path = path
        """The regions that the change has passed, beginning with the one where it was made."""
        self.version = version
        """The version of the key's entry in this cluster; 0 for a removal that must be applied again."""
        self.serial = serial
        """The primary's latest version when it queued the record. Replicas trim their records by it."""
        self.known = known
        """The regions that have acknowledged the record."""
        self.over_ms = over_ms
        """For a tag or prefix, the duration of its gradual flush; 0 if its entries go at once."""
        self.hold_id = hold_id
        """For a tag or prefix, the hold that the record begins or ends; see `Action.HOLD`."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, OutboxRecord) and self._fields() == other._fields()

    def __repr__(self) -> str:
        return f"OutboxRecord({self._fields()})"

    def _fields(self) -> list[object]:
        local: list[object] = [self.version, self.serial, self.known, self.hold_id]
        return [self.kind, self.name, self.stamp, self.written, self.path, self.over_ms, *local]

    def reissued(self, serial: int, known: tuple[str, ...]) -> OutboxRecord:
        """Returns a copy for another node's outbox."""
        return OutboxRecord(
            self.kind,
            self.name,
            self.stamp,
            self.written,
            self.path,
            self.version,
            serial,
            known,
            self.over_ms,
            self.hold_id,
        )

    def within(self, over_ms: int) -> OutboxRecord:
        """Returns a copy whose gradual flush takes at most `over_ms`."""
        record = self.reissued(self.serial, self.known)
        record.over_ms = min(self.over_ms, over_ms)
        return record

    def is_same(self, other: OutboxRecord) -> bool:
        """Whether two records of one kind and name stand for the same change."""
        return self.stamp == other.stamp and self.path[0] == other.path[0]

    def outranks(self, other: OutboxRecord) -> bool:
        """Orders concurrent values of a key, alike in all regions. A load loses against a write."""
        if self.written != other.written:
            return self.written > other.written
        return self.stamp > other.stamp if self.stamp != other.stamp else self.path[0] > other.path[0]
