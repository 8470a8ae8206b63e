"""The contents of a large collection: two trees, which change by deltas.

Every state has a *revision*, a hash of the deltas that led to it, so equal revisions have equal contents.
The entry holds only a summary. Followed by deltas, the same summary is a write for replicas and files:

    header    as in encoding.py, with the form LARGE
    revision  uint64
    count     uint32                 number of deltas
    source    uint16, UTF-8          another key whose collection the first delta changes, after RENAME
    deltas    base uint64, revision uint64, size uint32, and that many bytes of splices:
              tree uint8, start uint32, stop uint32, size uint32, and that many bytes of rows

A node that has any revision of such a chain applies the rest of it.

A list and a set have one tree. A hash has its fields in the first, and the expiring ones by time in the
second. A sorted set has its scores by member in the first, and its members by score in the second.

Replicas and journals get the summary and the deltas, about 200 bytes for a changed score. A receiver applies
those that follow a revision that it has. If it has no such revision, it changes nothing and responds
`NO_BASE`. It checks all bases of a transaction before it applies any write. `RENAME` and `COPY` name the
source key as their base, and send no rows.

A long run of new rows is divided into leaves first, and the delta refers to these. So does the change for the
replicas, which is joined one frame at a time. The primary thus holds a write twice: as the request, and in
the tree. Short, scattered rows and the members of a sorted set need a third copy. A replica copies the rows
straight from the message into its leaves. From 4 MiB on, a message is freed before it is executed, a
forwarded write is serialised field by field, and the journal compresses and writes it in steps.

Each node keeps up to 8 MiB of its latest deltas in a backlog. A replica that has missed some, or got them in
the wrong order, is sent only those. One that is ahead of a new primary undoes the writes that were never
acknowledged.
"""

from collections.abc import Sequence
from struct import Struct
from struct import error as struct_error
from typing import Final, TypeAlias

from librt.strings import BytesWriter
from mypy_extensions import mypyc_attr
from xxhash import xxh3_64, xxh3_64_intdigest

from cacheservice.errors import CollectionTooLarge
from cacheservice.limits import MAX_EDITED_ELEMENTS, MAX_ELEMENTS_AT_ONCE
from cacheservice.node.collections.encoding import HASH, HEADER, LARGE, header_writer
from cacheservice.node.collections.numbers import write_uint32, write_uint64
from cacheservice.node.collections.tree import (
    EMPTY,
    Splice,
    Subtree,
    count_rows,
    decode_rows,
    offset_of,
    rows_between,
    spliced,
)
from cacheservice.store import LargeEntry, Packed
from cacheservice.store.table import SMALL_BYTES

ROWS: Final = 0
"""The tree of a list's elements, or of the members or fields in ascending order."""
ORDER: Final = 1
"""The tree of a sorted set's members by score, or of a hash's expiring fields by time."""
MAX_UNDONE_ROWS: Final = 1_000
"""A delta that removes more rows from a tree, or changes more places, cannot be undone."""
MAX_UNDONE_BYTES: Final = 256 * 1024
VIEWED_BYTES: Final = 4_096
"""Size from which a decoded delta refers to its encoding, and is no copy."""
MIN_SHARED_BYTES: Final = 2_048
"""Size from which a new delta shares its rows with the leaves, unless its runs are too short to be leaves."""

_SHORT_RUN_BYTES: Final = 512
_SUMMARY: Final = Struct("=QIH")
_DELTA: Final = Struct("=QQI")
_SPLICE: Final = Struct("=BIII")
_REVISION_AT: Final = HEADER.size
_REVISION_END: Final = _REVISION_AT + 8
_SUMMARY_END: Final = _REVISION_AT + _SUMMARY.size
_DELTA_BYTES: Final = _DELTA.size
_SPLICE_BYTES: Final = _SPLICE.size
_NO_DELTAS: Final = bytes(_SUMMARY_END - _REVISION_END + SMALL_BYTES)
"""The rest of a stored summary, and the padding that `LargeEntry` needs."""

Splices: TypeAlias = tuple[list[Splice], list[Splice]]
"""The splices of each tree."""


class SharedSplices:
    """Stands for encoded splices, without a copy of their rows: see `tree.replacement`."""

    __slots__ = ("_size", "splices")

    def __init__(self, splices: Splices, size: int) -> None:
        self.splices = splices
        self._size = size

    def __len__(self) -> int:
        return self._size


class Delta:
    """Encoded splices that turn the revision `base` into `revision`. Revision 0 is the empty collection."""

    __slots__ = ("base", "previous", "revision", "splices", "undo")

    def __init__(self, base: int, revision: int, splices: bytes | memoryview | SharedSplices) -> None:
        self.base = base
        self.revision = revision
        self.splices = splices
        """A view keeps a whole entry in memory, so keep only a `copy` for long."""
        self.undo: bytes | None = None
        """The splices that lead back to `base`, if they are known."""
        self.previous: Delta | None = None
        """The delta before this one, until they are committed."""

    @property
    def size(self) -> int:
        """Size in a message, in bytes."""
        return _DELTA_BYTES + len(self.splices)

    def copy(self) -> Delta:
        """Returns the same delta with memory of its own, and without the previous ones."""
        splices = self.splices
        encoded = encode_splices(splices.splices) if isinstance(splices, SharedSplices) else bytes(splices)
        own = Delta(self.base, self.revision, encoded)
        own.undo = self.undo
        return own


@mypyc_attr(acyclic=True, free_list_len=1)
class Large:
    """One revision of a large collection. Immutable."""

    __slots__ = ("base", "kind", "last", "order", "pending_bytes", "replaces", "revision", "rows")

    def __init__(self, kind: int, rows: Subtree = EMPTY, order: Subtree = EMPTY, revision: int = 0) -> None:
        self.kind = kind
        self.rows = rows
        self.order = order
        self.revision = revision
        self.base = revision
        """The stored revision from which this one derives."""
        self.replaces = 0
        """The key's stored revision when this one was built, since a replica may discard that first."""
        self.last: Delta | None = None
        """The last of the deltas since the stored revision."""
        self.pending_bytes = 0
        """The size of these deltas in a message."""

    @property
    def memory(self) -> int:
        """Approximate memory in bytes."""
        return self.rows.memory + self.order.memory

    def tree(self, number: int) -> Subtree:
        return self.rows if number == ROWS else self.order

    def edited(self, rows: list[Splice], order: list[Splice]) -> Large:
        """Returns the next revision; see `tree.spliced`."""
        return self._after(new_delta(self.revision, (rows, order)), (rows, order))

    def applied(self, delta: Delta) -> Large:
        """Applies a delta with this base from another node or a file. Raises ValueError if it is damaged."""
        splices = decode_splices(delta.splices)
        for number, own in enumerate([splices[0], splices[1]]):
            end = 0
            for start, stop, rows in own:
                if not end <= start <= stop <= self.tree(number).count:
                    raise ValueError("the splices of a delta do not fit its base")
                count_rows(rows)
                end = stop
        size = len(delta.splices)  # A view would keep the whole message until the journal has written it.
        is_shared = size >= MIN_SHARED_BYTES and _has_long_runs(splices, size)
        kept = SharedSplices(splices, size) if is_shared else delta.splices
        return self._after(Delta(delta.base, delta.revision, kept), splices)

    def _after(self, delta: Delta, splices: Splices) -> Large:
        rows, order = splices
        after = Large(self.kind, spliced(self.rows, rows), spliced(self.order, order), delta.revision)
        undo_rows, undo_order = _inverse(self.rows, rows), _inverse(self.order, order)
        if undo_rows is not None and undo_order is not None:
            delta.undo = encode_splices((undo_rows, undo_order))
        delta.previous, after.last, after.base = self.last, delta, self.base
        after.pending_bytes = self.pending_bytes + delta.size
        return after

    def pending(self) -> list[Delta]:
        """Returns the deltas since the stored revision, the oldest first."""
        deltas: list[Delta] = []
        delta = self.last
        while delta is not None:
            deltas.append(delta)
            delta = delta.previous
        deltas.reverse()
        return deltas

    def committed(self) -> Large:
        """Returns the same revision without pending deltas."""
        return Large(self.kind, self.rows, self.order, self.revision)

    def summary(self) -> bytes:
        """Returns the collection's encoding in a stored entry."""
        expiring = 1 if self.kind == HASH and self.order.count else 0
        out = header_writer(self.kind, LARGE, expiring, self.rows.count)
        write_uint64(out, self.revision)
        return out.getvalue() + _NO_DELTAS

    def attached_to(self, packed: bytes) -> Packed:
        """Returns the packed entry, which must end with `summary`, with a reference to these contents."""
        entry = LargeEntry(packed)
        entry.contents, entry.contents_bytes = self, self.memory
        return Packed(entry)


def large_in(packed: bytes) -> Large | None:
    """Returns the contents that are attached to an entry, if any."""
    if type(packed) is bytes:
        return None
    contents: Large = packed.contents  # type: ignore[attr-defined]
    return contents


def _inverse(tree: Subtree, splices: list[Splice]) -> list[Splice] | None:
    undo: list[Splice] = []
    shift = removed = size = 0
    for start, stop, rows in splices:
        if undo and start == stop and undo[-1][1] == start + shift:  # It continues the last one.
            shift += count_rows(rows)
            undo[-1] = (undo[-1][0], start + shift, undo[-1][2])
            continue
        removed += stop - start
        if max(removed, len(undo) + 1) > MAX_UNDONE_ROWS:
            return None
        if stop - start > 1 and offset_of(tree, stop) - offset_of(tree, start) > MAX_UNDONE_BYTES:
            return None
        added, old = count_rows(rows), rows_between(tree, start, stop)
        size += len(old)
        if size > MAX_UNDONE_BYTES:
            return None
        undo.append((start + shift, start + shift + added, old))
        shift += added - stop + start
    return undo


# The encoding of deltas.


def new_delta(base: int, splices: Splices) -> Delta:
    """Returns the delta of these splices. Its revision has 62 bits, which compiled code need not allocate."""
    parts, size = _splice_parts(splices), 0
    for part in parts:
        size += len(part)
    if size < MIN_SHARED_BYTES or not _has_long_runs(splices, size):
        encoded = b"".join(parts)
        return Delta(base, xxh3_64_intdigest(encoded, base) >> 2 or 1, encoded)
    digest = xxh3_64(seed=base)
    for part in parts:
        digest.update(part)
    return Delta(base, digest.intdigest() >> 2 or 1, SharedSplices(splices, size))


def _has_long_runs(splices: Splices, size: int) -> bool:
    return size >= (len(splices[0]) + len(splices[1])) * _SHORT_RUN_BYTES


def encode_splices(splices: Splices) -> bytes:
    return b"".join(_splice_parts(splices))


def _splice_parts(splices: Splices) -> list[bytes]:
    """Returns the encoding in parts, of which each long run of rows is one, and no copy."""
    parts: list[bytes] = []
    out = BytesWriter()
    for number in range(2):
        for start, stop, rows in splices[0] if number == ROWS else splices[1]:
            out.append(number)
            write_uint32(out, start)
            write_uint32(out, stop)
            write_uint32(out, len(rows))
            if len(out) + len(rows) < _SHORT_RUN_BYTES:
                out.write(rows)
            else:
                parts.append(out.getvalue())
                parts.append(rows)
                out.truncate(0)
    if len(out):
        parts.append(out.getvalue())
    return parts


def decode_splices(encoded: bytes | memoryview | SharedSplices) -> Splices:
    """Returns the splices of each tree. Raises ValueError if they are incomplete."""
    if isinstance(encoded, SharedSplices):
        return encoded.splices
    rows: list[Splice] = []
    order: list[Splice] = []
    at = 0
    while at + _SPLICE_BYTES <= len(encoded):
        number, start, stop, size = _SPLICE.unpack_from(encoded, at)
        at += _SPLICE_BYTES + size
        run = encoded[at - size : at]
        (rows if number == ROWS else order).append(
            (start, stop, run if isinstance(run, bytes) else bytes(run))
        )
    if at != len(encoded):
        raise ValueError("a splice is incomplete")
    return rows, order


def encode_deltas(deltas: Sequence[Delta]) -> bytes:
    return b"".join(_delta_parts(deltas, b""))


def _delta_parts(deltas: Sequence[Delta], prefix: bytes) -> list[bytes | memoryview]:
    parts: list[bytes | memoryview] = [prefix]
    for delta in deltas:
        splices = delta.splices
        head = BytesWriter()
        write_uint64(head, delta.base)
        write_uint64(head, delta.revision)
        write_uint32(head, len(splices))
        parts.append(head.getvalue())
        if isinstance(splices, SharedSplices):
            parts.extend(_splice_parts(splices.splices))
        else:
            parts.append(splices)
    return parts


def decode_deltas(encoded: bytes | memoryview, at: int = 0) -> list[Delta]:
    """Decodes the deltas from offset `at` on. Raises ValueError if they are incomplete."""
    deltas: list[Delta] = []
    while at + _DELTA_BYTES <= len(encoded):
        base, revision, size = _DELTA.unpack_from(encoded, at)
        at += _DELTA_BYTES + size
        splices = encoded[at - size : at] if size < VIEWED_BYTES else memoryview(encoded)[at - size : at]
        deltas.append(Delta(base, revision, splices))
    if at != len(encoded):
        raise ValueError("a delta is incomplete")
    return deltas


class Summary:
    """The summary at offset `start` of an entry, with any deltas. Raises ValueError if it is damaged."""

    def __init__(self, packed: bytes, start: int, unjoined: UnjoinedEntry | None = None) -> None:
        """If the entry is `unjoined`, `packed` is only its head."""
        try:
            kind, _, _, count = HEADER.unpack_from(packed, start)
            revision, deltas, size = _SUMMARY.unpack_from(packed, start + _REVISION_AT)
        except struct_error:
            raise ValueError("the summary of a collection is incomplete") from None
        end = start + _SUMMARY_END + size
        self.kind: int = kind
        self.count: int = count
        self.revision: int = revision
        self.source = packed[end - size : end].decode()
        self.deltas: list[Delta] = []
        if deltas:
            self.deltas = decode_deltas(packed, end) if unjoined is None else unjoined.deltas()
        self._packed = packed
        self._start = start

    def with_deltas(self, deltas: Sequence[Delta], source: str = "") -> Packed:
        """Returns the same entry with other deltas."""
        return with_deltas(self._packed, self._start, deltas, source)

    def entry_from(self, base: Large, undone: Sequence[Delta] = ()) -> Packed | None:
        """Returns the entry as it is stored; None if its deltas do not lead on from `base`.

        The `undone` deltas are applied first. Raises ValueError if a delta is damaged.
        """
        large = Large(self.kind, base.rows, base.order, base.revision)
        if large.revision != self.revision:
            large = follow(large, [*undone, *self.deltas])
        if large.revision != self.revision:
            return None
        if large.rows.count != self.count:
            raise ValueError("the deltas of a collection do not fit its summary")
        return large.attached_to(self._packed[: self._start] + large.summary())


def follow(large: Large, deltas: Sequence[Delta]) -> Large:
    """Applies those deltas of a chain that follow the revision. Raises ValueError if one is damaged."""
    for delta in deltas:
        if delta.base == large.revision:
            large = large.applied(delta)
    return large


class UnjoinedEntry:
    """An entry whose deltas stay where they are: in the leaves, or in the message that has brought them."""

    __slots__ = ("head", "parts", "size")

    def __init__(self, parts: list[bytes | memoryview]) -> None:
        self.parts = parts
        self.head = Packed(bytes(parts[0]))
        """All that precedes the deltas."""
        self.size: int = sum(map(len, parts))

    def joined(self) -> Packed:
        return Packed(b"".join(self.parts))

    def deltas(self) -> list[Delta]:
        return decode_deltas(self.parts[1] if len(self.parts) == 2 else b"".join(self.parts[1:]))


def deltas_start(packed: bytes, start: int) -> int:
    """Returns the offset of the deltas after the summary at `start`; 0 if `packed` ends before it."""
    end = start + _SUMMARY_END
    if end <= len(packed):
        end += _SUMMARY.unpack_from(packed, start + _REVISION_AT)[2]
    return end if end <= len(packed) else 0


def with_deltas(packed: bytes, start: int, deltas: Sequence[Delta], source: str = "") -> Packed:
    """Returns an entry whose summary begins at `start` as plain bytes, with these deltas."""
    return Packed(b"".join(unjoined_with_deltas(packed, start, deltas, source)))


def unjoined_with_deltas(
    packed: bytes, start: int, deltas: Sequence[Delta], source: str = ""
) -> list[bytes | memoryview]:
    """Returns the strings that `with_deltas` joins."""
    name = source.encode()
    counts = _SUMMARY.pack(0, len(deltas), len(name))[8:]
    return _delta_parts(deltas, without_deltas(packed, start) + counts + name)


def without_deltas(packed: bytes, start: int) -> bytes:
    """Returns an entry up to the revision in its summary, which is the same in all of its forms."""
    return packed[: start + _REVISION_END]


# Bounds on the work of one operation.


def read_rows(tree: Subtree, start: int, stop: int, max_bytes: int) -> tuple[list[bytes], list[bytes]]:
    """Returns the keys and values of a range of rows. Raises CollectionTooLarge if they are too many."""
    if stop - start > MAX_ELEMENTS_AT_ONCE:
        raise too_much_to_read(f"{stop - start:,} elements", f"{MAX_ELEMENTS_AT_ONCE:,}")
    if tree.size > max_bytes and (size := offset_of(tree, stop) - offset_of(tree, start)) > max_bytes:
        raise too_much_to_read(f"{size:,} bytes", f"max_message_bytes ({max_bytes:,})")
    return decode_rows(rows_between(tree, start, stop))


def too_much_to_read(amount: str, bound: str) -> CollectionTooLarge:
    return CollectionTooLarge(
        f"the operation would read {amount} at once, more than {bound}; read the collection in pages: "
        "iterate over it in a client, or use HSCAN, SSCAN, ZSCAN, or ZRANGE and LRANGE with shorter ranges"
    )


def check_edited(count: int) -> None:
    """Raises CollectionTooLarge if a write would change too many scattered rows."""
    if count > MAX_EDITED_ELEMENTS:
        raise CollectionTooLarge(
            f"the operation would change {count:,} elements of a large collection at once, more than "
            f"{MAX_EDITED_ELEMENTS:,}; send fewer at a time, or a shorter range"
        )
