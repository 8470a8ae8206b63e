"""Commands for sets."""

from __future__ import annotations

from cacheservice.keys import unescape
from cacheservice.node.collections.sets import PackedSet, SetView, difference, intersection, union
from cacheservice.resp.database import Database
from cacheservice.resp.keys import ONE_TAG
from cacheservice.resp.members import (
    COMBINES,
    NO_KEYS,
    NOT_POSITIVE,
    SAMPLES,
    SCANS,
    at_least,
    cardinality_limit,
    check_combined,
    check_cursor,
    counted_keys,
    random_rows,
    scan_options,
    signed_count,
    sought,
    storable,
)
from cacheservice.resp.protocol import Error, Reply, Set
from cacheservice.resp.table import ALL, FIRST, SYNTAX, command


def open_set(db: Database, name: bytes) -> SetView:
    return db.collection(name).as_set()


@command("sadd", -3, reads=FIRST, writes=FIRST)
def sadd(db: Database, args: list[bytes]) -> Reply:
    edit, added = open_set(db, args[1]).add([storable(member) for member in args[2:]])
    db.edit(args[1], edit)
    return added


@command("srem", -3, reads=FIRST, writes=FIRST)
def srem(db: Database, args: list[bytes]) -> Reply:
    edit, removed = open_set(db, args[1]).remove([sought(member) for member in args[2:]])
    db.edit(args[1], edit)
    return removed


@command("smove", 4, reads=slice(1, 3), writes=slice(1, 3), differences=ONE_TAG)
def smove(db: Database, args: list[bytes]) -> Reply:
    if not db.kind(args[1]):
        return 0
    source, destination, members = open_set(db, args[1]), open_set(db, args[2]), [sought(args[3])]
    edit, removed = source.remove(members)
    if removed and args[1] != args[2]:
        db.edit(args[1], edit)
        db.edit(args[2], destination.add(members)[0])
    return removed


@command("scard", 2, reads=FIRST)
def scard(db: Database, args: list[bytes]) -> Reply:
    return open_set(db, args[1]).size


@command("sismember", 3, reads=FIRST)
@command("smismember", -3, reads=FIRST)
def sismember(db: Database, args: list[bytes]) -> Reply:
    members = [sought(member) for member in args[2:]]
    found = [1 if is_member else 0 for is_member in open_set(db, args[1]).contains(members)]
    return found[0] if args[0].lower() == b"sismember" else found


@command("smembers", 2, reads=FIRST)
def smembers(db: Database, args: list[bytes]) -> Reply:
    return Set([unescape(member) for member in open_set(db, args[1]).page()])


@command("sscan", -3, reads=FIRST, differences=SCANS)
def sscan(db: Database, args: list[bytes]) -> Reply:
    check_cursor(args[2])
    members = [unescape(member) for member in open_set(db, args[1]).page()]
    pattern, _ = scan_options(args if members else [])
    return [b"0", [member for member in members if pattern.matches(member)]]


@command("spop", -2, reads=FIRST, writes=FIRST)
def spop(db: Database, args: list[bytes]) -> Reply:
    if len(args) > 3:
        raise Error(SYNTAX)
    count, found = at_least(0, args[2], NOT_POSITIVE) if args[2:] else 1, open_set(db, args[1])
    members = found.sample(count, db.random)
    db.edit(args[1], found.remove(members)[0])
    if args[2:]:
        return Set([unescape(member) for member in members])
    return unescape(members[0]) if members else None


@command("srandmember", -2, reads=FIRST, differences=SAMPLES)
def srandmember(db: Database, args: list[bytes]) -> Reply:
    if len(args) > 3:
        raise Error(SYNTAX)
    count, found = signed_count(args[2]) if args[2:] else 1, open_set(db, args[1])
    rows = random_rows(db, found.size, count)
    members = {row: unescape(found.member_at(row)) for row in set(rows)}
    db.keyspace.check_size(sum([len(members[row]) for row in rows]))
    return [members[row] for row in rows] if args[2:] else members[rows[0]] if rows else None


def _combined(db: Database, operator: bytes, names: list[bytes]) -> list[bytes]:
    sets = [open_set(db, name) for name in names]
    check_combined(db, names)
    if operator.lower().startswith(b"sinter"):
        return intersection(sets)
    return union(sets) if operator.lower().startswith(b"sunion") else difference(sets)


@command("sinter", -2, reads=ALL, differences=COMBINES)
@command("sunion", -2, reads=ALL, differences=COMBINES)
@command("sdiff", -2, reads=ALL, differences=COMBINES)
def combine(db: Database, args: list[bytes]) -> Reply:
    return Set([unescape(member) for member in _combined(db, args[0], args[1:])])


@command("sinterstore", -3, reads=slice(2, None), writes=FIRST, differences=COMBINES)
@command("sunionstore", -3, reads=slice(2, None), writes=FIRST, differences=COMBINES)
@command("sdiffstore", -3, reads=slice(2, None), writes=FIRST, differences=COMBINES)
def combine_and_store(db: Database, args: list[bytes]) -> Reply:
    edit, size = PackedSet().add(_combined(db, args[0], args[2:]))
    db.delete(args[1])
    db.edit(args[1], edit)
    return size


@command("sintercard", -3, reads=counted_keys, differences=COMBINES)
def sintercard(db: Database, args: list[bytes]) -> Reply:
    names = counted_keys(args)
    if at_least(1, args[1], NO_KEYS) != len(names):
        raise Error("ERR Number of keys can't be greater than number of args")
    return min(cardinality_limit(args[2 + len(names) :]), len(_combined(db, args[0], names)))
