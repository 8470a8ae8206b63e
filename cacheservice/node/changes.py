"""A write as it travels from a primary to the other holders of its key."""

from collections.abc import Sequence
from typing import Final

from mypy_extensions import mypyc_attr

from cacheservice.node.collections.edit import Patch
from cacheservice.node.collections.large import UnjoinedEntry
from cacheservice.node.outbox_records import OutboxRecord
from cacheservice.store import CompressedEntry, Entry, Packed, contents_bytes, pack, unpack


class GroupMark:
    """Marks the changes in a message that a replica must store together or not at all; see unconfirmed.py."""

    def __init__(self, version: int, confirmed_below: int) -> None:
        self.version = version
        """The version of the group's latest transaction."""
        self.confirmed_below = confirmed_below
        """All replicas have the sender's transactions below this version."""


WRITE: Final = 0
"""Kind of change: a new entry, or a deletion."""
ABSENCE: Final = 1
"""Kind of change: the primary has no entry, so replicas must have none below this version."""
CHECK: Final = 2
"""Kind of change: asks whether a replica has the entry with this version, and changes nothing."""
UNRESOLVED: Final = 3
"""Kind of change, only within a replica: stands for a large collection whose base is missing."""
NO_BASE: Final = 2
"""A replica's response in place of a version: it lacks the revision that a large collection's delta needs."""
NOT_APPLIED: Final = 3
"""A replica's response in place of a version: another change of the same group got NO_BASE."""


@mypyc_attr(acyclic=True)  # Thousands wait during a handoff, and the garbage collector need not see them.
class Change:
    """A write as it is sent to replicas: the packed entry, or None if the key was deleted."""

    __slots__ = (
        "_packed",
        "completions",
        "delta",
        "group",
        "key",
        "kind",
        "outbox_record",
        "patch",
        "replaces",
        "version",
    )

    def __init__(
        self,
        key: str,
        version: int,
        packed: Packed | CompressedEntry | UnjoinedEntry | None,
        patch: Patch | None = None,
        delta: Change | None = None,
        kind: int = WRITE,
        completions: bytes = b"",
        group: GroupMark | None = None,
        outbox_record: OutboxRecord | None = None,
        replaces: bool = False,
    ) -> None:
        self.outbox_record = outbox_record
        """Set if other regions have yet to learn of the change."""
        self.group = group
        """Set if the key has an unconfirmed transaction; see unconfirmed.py."""
        self.completions = completions
        """Encoded results of the key's recent writes, which make retries safe; see completions.py."""
        self.kind = kind
        self.key = key
        self.version = version
        self._packed = packed
        self.patch = patch
        """If set, `packed` has no value: applying the patch to the previous value produces it."""
        self.delta = delta
        """This change as a patch or a CHECK, which is sent first because it is smaller."""
        self.replaces = replaces
        """Whether the change is a plain write or a deletion. Set only for replication/forked_writes.py."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Change) and self._fields() == other._fields()

    def __repr__(self) -> str:
        return f"Change({self._fields()})"

    def _fields(self) -> list[object]:
        return [self.key, self.version, self._packed, self.patch, self.delta, self.kind]

    def marked(self, group: GroupMark) -> Change:
        """Returns a copy that belongs to the group, and has no delta."""
        return Change(
            self.key,
            self.version,
            self._packed,
            self.patch,
            None,
            self.kind,
            self.completions,
            group,
            self.outbox_record,
            self.replaces,
        )

    def with_entry(self, packed: Packed | CompressedEntry | None) -> Change:
        """Returns a copy with another form of the entry."""
        return Change(
            self.key,
            self.version,
            packed,
            completions=self.completions,
            group=self.group,
            outbox_record=self.outbox_record,
            replaces=self.replaces,
        )

    def set_entry(self, packed: Packed | UnjoinedEntry) -> None:
        """Completes a change that is being decoded."""
        self._packed = packed

    def mark_replacing(self) -> None:
        """Sets `replaces` on the change and its `delta`."""
        self.replaces = True
        if self.delta is not None:
            self.delta.replaces = True

    def carry(self, outbox_record: OutboxRecord | None) -> None:
        """Sets the `outbox_record` of the change and its `delta`."""
        self.outbox_record = outbox_record
        if self.delta is not None:
            self.delta.outbox_record = outbox_record

    def attach(self, completions: bytes) -> None:
        """Sets the encoded completion records of the change and its `delta`."""
        self.completions = completions
        if self.delta is not None:
            self.delta.completions = completions

    @property
    def packed(self) -> Packed | None:
        packed = self._packed
        if packed is None or isinstance(packed, bytes):
            return packed
        # Not cached: there may be thousands of changes, of which few are read at a time.
        return packed.decompressed() if isinstance(packed, CompressedEntry) else packed.joined()

    @property
    def head(self) -> Packed | None:
        """Like `packed`, but without the deltas of an `unjoined` entry, which it would have to copy."""
        packed = self._packed
        if isinstance(packed, UnjoinedEntry):
            return packed.head
        return packed.decompressed() if isinstance(packed, CompressedEntry) else packed

    @property
    def unjoined(self) -> UnjoinedEntry | None:
        """The entry's parts, if `packed` would have to join them."""
        return self._packed if isinstance(self._packed, UnjoinedEntry) else None

    @property
    def compressed(self) -> CompressedEntry | None:
        """The entry in its compressed form, if it has one."""
        return self._packed if isinstance(self._packed, CompressedEntry) else None

    @property
    def size(self) -> int:
        """Size of the packed entry in bytes; 0 if the key was deleted."""
        packed = self._packed
        return 0 if packed is None else len(packed) if isinstance(packed, bytes) else packed.size

    @staticmethod
    def of(key: str, entry: Entry) -> Change:
        return Change(key, entry.version, pack(entry))

    @property
    def entry(self) -> Entry | None:
        packed = self.packed
        return None if packed is None else unpack(packed)


def bytes_in(changes: Sequence[Change]) -> int:
    """Returns the total uncompressed size of the changes' entries in bytes."""
    size = 0
    for change in changes:
        size += change.size
    return size


def contents_in(changes: Sequence[Change]) -> int:
    """Returns the memory, in bytes, of the large collections that the changes' entries refer to."""
    return sum([contents_bytes(each._packed) for each in changes if isinstance(each._packed, bytes)])
