"""Long replies, which the primary copies from a tree as they are, and the front end encodes in slices.

    header  ROWS_FOLLOW, columns uint8, version uint8, descending bool, time uint64
    frames  size uint32, and that many bytes: the first line of the reply, and then runs of encoded rows

The copy is atomic, and a hundred times faster than the encoding.
"""

from collections import deque
from struct import Struct
from typing import Final

from cacheservice.keys import unescape
from cacheservice.node.collections.hashes import decode_field
from cacheservice.node.collections.large import too_much_to_read
from cacheservice.node.collections.sorted_sets import SCORE_BYTES, decode_score
from cacheservice.node.collections.stored import StoredCollection
from cacheservice.node.collections.tree import Subtree, decode_rows, offset_of, rows_between
from cacheservice.resp import slices
from cacheservice.resp.database import Database
from cacheservice.resp.protocol import Encoded, encode

SET_MEMBERS: Final = 0
ELEMENTS: Final = 1
FIELDS: Final = 2
VALUES: Final = 3
FIELDS_AND_VALUES: Final = 4
RANKED_MEMBERS: Final = 5
MEMBERS_AND_SCORES: Final = 6
"""The columns that a reply has of each row."""

ROWS_FOLLOW: Final = slices.UNFINISHED + b"R"
_HEADER: Final = Struct("<2sBB?Q")
_SIZE: Final = Struct("<I")
_GROWTH: Final = [4, 4, 4, 4, 10, 0, 16]
"""For each choice of columns, about how many bytes a row is longer in RESP."""


def is_long(db: Database, stored: StoredCollection, count: int) -> bool:
    """Whether to reply with `copied_rows` for so many elements. A script needs them decoded."""
    return stored.large is not None and count > slices.SLICE_ELEMENTS and not db.is_in_script


def check_rows(db: Database, stored: StoredCollection, columns: int, start: int, stop: int) -> None:
    """Raises CollectionTooLarge if a reply with these rows of a large collection would exceed a message."""
    tree = _tree(stored, columns)
    check_reply(db, columns, offset_of(tree, stop) - offset_of(tree, start), stop - start)


def check_reply(db: Database, columns: int, row_bytes: int, count: int) -> None:
    """Raises CollectionTooLarge if a reply with `count` rows of this total size would exceed a message."""
    size, max_bytes = row_bytes + _GROWTH[columns] * count, db.keyspace.max_bytes
    if size > max_bytes:
        raise too_much_to_read(f"about {size:,} bytes", f"max_message_bytes ({max_bytes:,})")


def _tree(stored: StoredCollection, columns: int) -> Subtree:
    assert stored.large is not None
    return stored.large.order if columns >= RANKED_MEMBERS else stored.large.rows


def copied_rows(
    db: Database, stored: StoredCollection, columns: int, start: int, stop: int, descending: bool = False
) -> Encoded:
    """Returns the reply with the rows from `start` to before `stop`; of a hash, these must be all rows."""
    check_rows(db, stored, columns, start, stop)
    tree, step = _tree(stored, columns), slices.SLICE_ELEMENTS
    runs = [rows_between(tree, row, min(stop, row + step)) for row in range(start, stop, step)]
    if descending:
        runs.reverse()
    count = stored.as_hash().size if FIELDS <= columns <= FIELDS_AND_VALUES else stop - start
    parts: list[bytes] = [_HEADER.pack(ROWS_FOLLOW, columns, db.version, descending, stored.now)]
    for frame in [_first_line(columns, count, db.version), *runs]:
        parts.append(_SIZE.pack(len(frame)))
        parts.append(frame)
    return Encoded(b"".join(parts))


def _first_line(columns: int, count: int, version: int) -> bytes:
    if version == 2:
        return b"*%d\r\n" % (2 * count if columns in (FIELDS_AND_VALUES, MEMBERS_AND_SCORES) else count)
    marker = b"~" if columns == SET_MEMBERS else b"%" if columns == FIELDS_AND_VALUES else b"*"
    return marker + b"%d\r\n" % count


class CopiedRows:
    """Encodes a reply of `copied_rows` in RESP: `first_line`, and then each of the `runs`."""

    def __init__(self, reply: bytes) -> None:
        _, columns, version, descending, now = _HEADER.unpack_from(reply)
        self._columns: int = columns
        self._version: int = version
        self._descending: bool = descending
        self._now: int = now
        self.runs: deque[bytes] = deque()
        at: int = _HEADER.size
        while at < len(reply):
            start: int = at + _SIZE.size
            at = start + _SIZE.unpack_from(reply, at)[0]
            self.runs.append(reply[start:at])
        self.first_line = self.runs.popleft()

    def encoded(self, run: bytes) -> bytes:
        keys, values = decode_rows(run)
        if self._descending:
            keys.reverse()
            values.reverse()
        columns, version = self._columns, self._version
        if columns == SET_MEMBERS:
            return b"".join([encode(unescape(key), version) for key in keys])
        if columns == ELEMENTS:
            return b"".join([encode(value, version) for value in values])
        return b"".join(self._members(keys) if columns >= RANKED_MEMBERS else self._fields(keys, values))

    def _members(self, keys: list[bytes]) -> list[bytes]:
        parts: list[bytes] = []
        with_scores, version = self._columns == MEMBERS_AND_SCORES, self._version
        for key in keys:
            if with_scores and version == 3:
                parts.append(b"*2\r\n")
            parts.append(encode(unescape(key[SCORE_BYTES:]), version))
            if with_scores:
                parts.append(encode(decode_score(key), version))
        return parts

    def _fields(self, fields: list[bytes], contents: list[bytes]) -> list[bytes]:
        parts: list[bytes] = []
        for row, field in enumerate(fields):
            value, expires = decode_field(contents[row])
            if expires > self._now:
                if self._columns != VALUES:
                    parts.append(encode(unescape(field), self._version))
                if self._columns != FIELDS:
                    parts.append(encode(value, self._version))
        return parts
