"""Commands for sets."""

from cacheservice.keys import unescape
from cacheservice.node.collections.sets import SetView
from cacheservice.resp.combining import COMBINES, Operand, difference, intersection, store, union
from cacheservice.resp.database import Database
from cacheservice.resp.keys import ONE_TAG
from cacheservice.resp.members import (
    NO_KEYS,
    NOT_POSITIVE,
    SAMPLES,
    SCANS,
    Scan,
    at_least,
    cardinality_limit,
    check_cursor,
    counted_keys,
    random_rows,
    read_sample,
    signed_count,
    sought,
    sought_slice,
    storable_slice,
)
from cacheservice.resp.protocol import Error, Reply, Set
from cacheservice.resp.rows import SET_MEMBERS, check_reply, copied_rows, is_long
from cacheservice.resp.table import ALL, FIRST, SYNTAX, command


def _open(db: Database, name: bytes) -> SetView:
    return db.collection(name).as_set()


@command("sadd", -3, reads=FIRST, writes=FIRST)
def sadd(db: Database, args: list[bytes]) -> Reply:
    edit, added = _open(db, args[1]).add(storable_slice(db, args[1], args[2:]))
    db.edit(args[1], edit)
    return added


@command("srem", -3, reads=FIRST, writes=FIRST)
def srem(db: Database, args: list[bytes]) -> Reply:
    edit, removed = _open(db, args[1]).remove(sought_slice(db, args[1], args[2:]))
    db.edit(args[1], edit)
    return removed


@command("smove", 4, reads=slice(1, 3), writes=slice(1, 3), differences=ONE_TAG)
def smove(db: Database, args: list[bytes]) -> Reply:
    if not db.kind(args[1]):
        return 0
    source, destination, members = _open(db, args[1]), _open(db, args[2]), [sought(args[3])]
    edit, removed = source.remove(members)
    if removed and args[1] != args[2]:
        db.edit(args[1], edit)
        db.edit(args[2], destination.add(members)[0])
    return removed


@command("scard", 2, reads=FIRST)
def scard(db: Database, args: list[bytes]) -> Reply:
    return _open(db, args[1]).size


@command("sismember", 3, reads=FIRST)
@command("smismember", -3, reads=FIRST)
def sismember(db: Database, args: list[bytes]) -> Reply:
    members = sought_slice(db, args[1], args[2:])
    found = [1 if is_member else 0 for is_member in _open(db, args[1]).contains(members)]
    return found[0] if args[0] == b"sismember" else found


@command("smembers", 2, reads=FIRST)
def smembers(db: Database, args: list[bytes]) -> Reply:
    stored = db.collection(args[1])
    found = stored.as_set()
    if is_long(db, stored, found.size):
        return copied_rows(db, stored, SET_MEMBERS, 0, found.size)
    return Set([unescape(member) for member in found.page()])


@command("sscan", -3, reads=FIRST, differences=SCANS)
def sscan(db: Database, args: list[bytes]) -> Reply:
    check_cursor(args[2])
    found = _open(db, args[1])
    if not found.size:
        return [b"0", []]
    scan = Scan(db, args)
    page = found.page(scan.count + 1, scan.after)
    members = [unescape(member) for member in page[: scan.count]]
    last = page[-2] if len(page) > scan.count else b""
    return scan.reply(last, [member for member in members if scan.pattern.matches(member)])


@command("spop", -2, reads=FIRST, writes=FIRST)
def spop(db: Database, args: list[bytes]) -> Reply:
    if len(args) > 3:
        raise Error(SYNTAX)
    count, stored = at_least(0, args[2], NOT_POSITIVE) if args[2:] else 1, db.collection(args[1])
    found = stored.as_set()
    count = min(count, found.size)
    if stored.large is not None:
        check_reply(db, SET_MEMBERS, stored.large.rows.size * count // found.size, count)
    members = found.sample(db.first_slice(args[1], count), db.random)
    db.edit(args[1], found.remove(members)[0])
    if args[2:]:
        return Set([unescape(member) for member in members])
    return unescape(members[0]) if members else None


@command("srandmember", -2, reads=FIRST, differences=SAMPLES)
def srandmember(db: Database, args: list[bytes]) -> Reply:
    if len(args) > 3:
        raise Error(SYNTAX)
    count, found = signed_count(args[2]) if args[2:] else 1, _open(db, args[1])
    members = read_sample(
        db, random_rows(db, found.size, count), lambda row: [unescape(found.member_at(row))]
    )
    return members if args[2:] else members[0] if members else None


def _combined(db: Database, operator: bytes, names: list[bytes]) -> dict[bytes, float]:
    operands = [Operand(db, name, False) for name in names]
    if operator.lower().startswith(b"sinter"):
        return intersection(db, operands)[0]
    if operator.lower().startswith(b"sdiff"):
        return difference(db, operands)
    members: dict[bytes, float] = {}
    for each in union(db, operands):
        members.update(each)
    return members


@command("sinter", -2, reads=ALL, differences=COMBINES)
@command("sunion", -2, reads=ALL, differences=COMBINES)
@command("sdiff", -2, reads=ALL, differences=COMBINES)
def combine(db: Database, args: list[bytes]) -> Reply:
    members = sorted(_combined(db, args[0], args[1:]))
    db.check_time()
    return Set([unescape(member) for member in members])


@command("sinterstore", -3, reads=slice(2, None), writes=FIRST, differences=COMBINES)
@command("sunionstore", -3, reads=slice(2, None), writes=FIRST, differences=COMBINES)
@command("sdiffstore", -3, reads=slice(2, None), writes=FIRST, differences=COMBINES)
def combine_and_store(db: Database, args: list[bytes]) -> Reply:
    return store(db, args[1], _combined(db, args[0], args[2:]), False)


@command("sintercard", -3, reads=counted_keys, differences=COMBINES)
def sintercard(db: Database, args: list[bytes]) -> Reply:
    names = counted_keys(args)
    if at_least(1, args[1], NO_KEYS) != len(names):
        raise Error("ERR Number of keys can't be greater than number of args")
    limit = cardinality_limit(args[2 + len(names) :])
    return min(limit, len(intersection(db, [Operand(db, name, False) for name in names], limit)[0]))
