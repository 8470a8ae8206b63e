"""Commands for lists."""

from typing import Final

from cacheservice.limits import MAX_ELEMENTS_AT_ONCE
from cacheservice.node.collections.large import too_much_to_read
from cacheservice.node.collections.lists import ListView
from cacheservice.resp import slices
from cacheservice.resp.database import Database
from cacheservice.resp.keys import NO_SUCH_KEY, ONE_TAG
from cacheservice.resp.members import (
    NOT_POSITIVE,
    at_least,
    counted_keys,
    is_first,
    multi_pop_options,
    rows_between,
    signed_count,
)
from cacheservice.resp.protocol import NULL_ARRAY, OK, Error, Reply
from cacheservice.resp.rows import ELEMENTS, copied_rows, is_long
from cacheservice.resp.table import FIRST, SYNTAX, command, integer, wrong_arity

_FIRST_CHUNK_BYTES: Final = 2 * 1024
_MAX_CHUNK_BYTES: Final = 128 * 1024
"""A search reads chunks that double in size, because most end near the head or tail."""


def _open(db: Database, name: bytes) -> ListView:
    return db.collection(name).as_list()


def _push(db: Database, name: bytes, left: bool, elements: list[bytes]) -> int:
    found = _open(db, name)
    db.edit(name, found.push_front(elements) if left else found.push_back(elements))
    return found.size + len(elements)


def take(db: Database, name: bytes, left: bool, count: int) -> list[bytes]:
    found = _open(db, name)
    edit, elements = found.pop_front(count) if left else found.pop_back(count)
    db.edit(name, edit)
    return elements


@command("lpush", -3, writes=FIRST)
@command("rpush", -3, writes=FIRST)
def push(db: Database, args: list[bytes]) -> Reply:
    return _push(db, args[1], args[0].startswith(b"l"), args[2:])


@command("lpushx", -3, writes=FIRST)
@command("rpushx", -3, writes=FIRST)
def pushx(db: Database, args: list[bytes]) -> Reply:
    return push(db, args) if db.kind(args[1]) else 0


@command("lpop", -2, reads=FIRST, writes=FIRST)
@command("rpop", -2, reads=FIRST, writes=FIRST)
def pop(db: Database, args: list[bytes]) -> Reply:
    if len(args) > 3:
        raise wrong_arity(args[0].decode())
    count = at_least(0, args[2], NOT_POSITIVE) if len(args) > 2 else 1
    if not db.kind(args[1]):
        return NULL_ARRAY if len(args) > 2 else None
    stored, left = db.collection(args[1]), args[0] == b"lpop"
    if is_long(db, stored, count):
        found = stored.as_list()
        start, stop = (0, min(count, found.size)) if left else (max(0, found.size - count), found.size)
        db.edit(args[1], found.splice([(start, stop, 0)], []))
        return copied_rows(db, stored, ELEMENTS, start, stop, not left)
    elements = take(db, args[1], left, count)
    return elements if len(args) > 2 else elements[0]


@command("lmpop", -4, reads=counted_keys, writes=counted_keys, differences=ONE_TAG)
def lmpop(db: Database, args: list[bytes]) -> Reply:
    left, count = multi_pop_options(args, b"left", b"right")
    for name in counted_keys(args):
        if db.kind(name):
            return [name, take(db, name, left, count)]
    return NULL_ARRAY


@command("lmove", 5, reads=FIRST, writes=slice(1, 3), differences=ONE_TAG)
@command("rpoplpush", 3, reads=FIRST, writes=slice(1, 3), differences=ONE_TAG)
def lmove(db: Database, args: list[bytes]) -> Reply:
    from_left, to_left = [is_first(end, b"left", b"right") for end in args[3:] or [b"right", b"left"]]
    source = _open(db, args[1])
    if not source.size:
        return None
    if args[1] == args[2] and source.size == 1:
        return source.elements()[0]  # An emptied list would lose its time to live.
    elements = take(db, args[1], from_left, 1)
    _push(db, args[2], to_left, elements)
    return elements[0]


@command("llen", 2, reads=FIRST)
def llen(db: Database, args: list[bytes]) -> Reply:
    return _open(db, args[1]).size


@command("lrange", 4, reads=FIRST)
def lrange(db: Database, args: list[bytes]) -> Reply:
    first, last, stored = integer(args[2]), integer(args[3]), db.collection(args[1])
    found = stored.as_list()
    start, stop = rows_between(first, last, found.size)
    if is_long(db, stored, stop - start):
        return copied_rows(db, stored, ELEMENTS, start, stop)
    return found.elements(start, stop)


@command("ltrim", 4, reads=FIRST, writes=FIRST)
def ltrim(db: Database, args: list[bytes]) -> Reply:
    first, last, found = integer(args[2]), integer(args[3]), _open(db, args[1])
    start, stop = rows_between(first, last, found.size)
    db.edit(args[1], found.splice([(0, start, 0), (stop, found.size, 0)], []))
    return OK


@command("lindex", 3, reads=FIRST)
def lindex(db: Database, args: list[bytes]) -> Reply:
    found = _open(db, args[1])
    index = integer(args[2]) if found.size else 0
    start, stop = rows_between(index, index, found.size)
    return found.elements(start, stop)[0] if start < stop else None


@command("lset", 4, reads=FIRST, writes=FIRST)
def lset(db: Database, args: list[bytes]) -> Reply:
    found = _open(db, args[1])
    if not found.size:
        raise Error(NO_SUCH_KEY)
    index = integer(args[2])
    start, stop = rows_between(index, index, found.size)
    if start == stop:
        raise Error("ERR index out of range")
    db.edit(args[1], found.splice([(start, stop, 1)], args[3:]))
    return OK


@command("linsert", 5, reads=FIRST, writes=FIRST)
def linsert(db: Database, args: list[bytes]) -> Reply:
    before, found = is_first(args[2], b"before", b"after"), _open(db, args[1])
    rows = _rows_of(db, found, args[3], 1, False)
    if not rows:
        return -1 if found.size else 0
    row = rows[0] if before else rows[0] + 1
    db.edit(args[1], found.splice([(row, row, 1)], args[4:]))
    return found.size + 1


@command("lrem", 4, reads=FIRST, writes=FIRST)
def lrem(db: Database, args: list[bytes]) -> Reply:
    count, found = signed_count(args[2]), _open(db, args[1])
    limit = abs(count) or found.size
    if db.collection(args[1]).large is not None:
        limit = min(limit, slices.SLICE_ELEMENTS + 1)  # Enough to tell whether another slice follows.
    rows = _rows_of(db, found, args[3], limit, count < 0)
    if not rows:
        return 0
    rows = rows[: db.first_slice(args[1], len(rows))]
    db.edit(args[1], found.splice([(row, row + 1, 0) for row in rows], []))
    return len(rows)


@command("lpos", -3, reads=FIRST)
def lpos(db: Database, args: list[bytes]) -> Reply:
    rank = 1
    limits: dict[bytes, int] = {}
    for at in range(3, len(args), 2):
        option = args[at].upper()
        if at + 1 == len(args) or option not in (b"RANK", b"COUNT", b"MAXLEN"):
            raise Error(SYNTAX)
        if option != b"RANK":
            limits[option] = at_least(0, args[at + 1], f"ERR {option.decode()} can't be negative")
        elif not (rank := signed_count(args[at + 1])):
            raise Error(
                "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
                "or use negative to start from the end of the list"
            )
    found, skipped = _open(db, args[1]), abs(rank) - 1
    count = min(limits.get(b"COUNT", 1) or found.size, MAX_ELEMENTS_AT_ONCE + 1)
    rows = _rows_of(db, found, args[2], skipped + count, rank < 0, limits.get(b"MAXLEN", 0))[skipped:]
    if len(rows) > MAX_ELEMENTS_AT_ONCE:
        raise too_much_to_read("too many positions", f"{MAX_ELEMENTS_AT_ONCE:,}")
    return rows if b"COUNT" in limits else rows[0] if rows else None


def _rows_of(
    db: Database, found: ListView, element: bytes, limit: int, backwards: bool, depth: int = 0
) -> list[int]:
    """Returns up to `limit` positions of an element among the first or last `depth`; 0 stands for all."""
    left, chunk_bytes = min(depth or found.size, found.size), _FIRST_CHUNK_BYTES
    at = found.size if backwards else 0
    rows: list[int] = []
    while left and len(rows) < limit:
        if chunk_bytes == _MAX_CHUNK_BYTES:
            db.check_time()
        count = min(left, found.count_within(at, chunk_bytes, backwards=backwards))
        if backwards:
            rows += found.positions(element, at - count, at)[::-1]
        else:
            rows += found.positions(element, at, at + count)
        at, left = at - count if backwards else at + count, left - count
        chunk_bytes = min(2 * chunk_bytes, _MAX_CHUNK_BYTES)
    return rows[: min(limit, len(rows))]
