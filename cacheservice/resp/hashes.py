"""Commands for hashes, and for the expiry of their fields."""

from typing import Final

from cacheservice.keys import unescape
from cacheservice.node.collections.hashes import NEVER, ExpiringValue, HashView
from cacheservice.node.collections.large import check_edited
from cacheservice.node.counters import format_integer
from cacheservice.resp.database import Database
from cacheservice.resp.keys import EXPIRY_UNITS, expiry_conditions, may_expire, time_to_live
from cacheservice.resp.members import (
    MAX_PAGE,
    SAMPLES,
    SCANS,
    Scan,
    check_cursor,
    every_other,
    random_rows,
    read_sample,
    sample_options,
    sample_size,
    sought,
    sought_slice,
    storable,
    storable_slice,
)
from cacheservice.resp.protocol import OK, Error, Map, Pairs, Reply
from cacheservice.resp.rows import FIELDS, FIELDS_AND_VALUES, VALUES, copied_rows, is_long
from cacheservice.resp.strings import (
    DECIMAL,
    GETEX_OPTIONS,
    TIMES,
    decimal,
    decimal_sum,
    integer_sum,
    parse_options,
)
from cacheservice.resp.table import FIRST, SYNTAX, command, integer, wrong_arity

_HSETEX_OPTIONS: Final = {
    **dict.fromkeys([*TIMES, b"keepttl"], "expiry"),
    **dict.fromkeys([b"nx", b"xx"], "key"),
    **dict.fromkeys([b"fnx", b"fxx"], "fields"),
}
_WRONG_COUNT: Final = "ERR numfields should be greater than 0 and match the provided number of fields"
_COLUMNS: Final = {b"hgetall": FIELDS_AND_VALUES, b"hkeys": FIELDS, b"hvals": VALUES}
_MAX_PAGE_BYTES: Final = 1024 * 1024
_NO_FIELD: Final = -2
_NO_EXPIRY: Final = -1


def _open(db: Database, name: bytes) -> HashView:
    return db.collection(name).as_hash()


@command("hset", -4, reads=FIRST, writes=FIRST)
@command("hmset", -4, reads=FIRST, writes=FIRST)
@command("hsetnx", 4, reads=FIRST, writes=FIRST)
def hset(db: Database, args: list[bytes]) -> Reply:
    name = args[0]
    if len(args) % 2:
        raise wrong_arity(name.decode())
    names = storable_slice(db, args[1], every_other(args, 2))
    fields = {field: (args[3 + 2 * at], NEVER) for at, field in enumerate(names)}
    edit, added = _open(db, args[1]).set(fields, if_absent=name == b"hsetnx")
    db.edit(args[1], edit)
    return OK if name == b"hmset" else added


@command("hdel", -3, reads=FIRST, writes=FIRST)
def hdel(db: Database, args: list[bytes]) -> Reply:
    edit, removed = _open(db, args[1]).remove(sought_slice(db, args[1], args[2:]))
    db.edit(args[1], edit)
    return removed


@command("hget", 3, reads=FIRST)
def hget(db: Database, args: list[bytes]) -> bytes | None:
    field = sought(args[2])
    stored = _open(db, args[1]).get([field])
    return stored[field][0] if stored else None


@command("hexists", 3, reads=FIRST)
def hexists(db: Database, args: list[bytes]) -> Reply:
    return 0 if hget(db, args) is None else 1


@command("hstrlen", 3, reads=FIRST)
def hstrlen(db: Database, args: list[bytes]) -> Reply:
    return len(hget(db, args) or b"")


@command("hmget", -3, reads=FIRST)
def hmget(db: Database, args: list[bytes]) -> Reply:
    return _read_and_expire(db, args[1], args[2:], None)


@command("hlen", 2, reads=FIRST)
def hlen(db: Database, args: list[bytes]) -> Reply:
    return _open(db, args[1]).size


def _flat(items: list[tuple[bytes, ExpiringValue]], with_values: bool) -> list[bytes]:
    flat: list[bytes] = []
    for field, (value, _) in items:
        flat.append(unescape(field))
        if with_values:
            flat.append(value)
    return flat


@command("hgetall", 2, reads=FIRST)
@command("hkeys", 2, reads=FIRST)
@command("hvals", 2, reads=FIRST)
def hgetall(db: Database, args: list[bytes]) -> Reply:
    stored, columns = db.collection(args[1]), _COLUMNS[args[0]]
    found = stored.as_hash()
    if is_long(db, stored, found.rows):
        return copied_rows(db, stored, columns, 0, found.rows)
    if columns == VALUES:
        return [value for _, (value, _expires) in found.items()]
    return _flat(found.items(), False) if columns == FIELDS else Map(_flat(found.items(), True))


@command("hscan", -3, reads=FIRST, differences=SCANS)
def hscan(db: Database, args: list[bytes]) -> Reply:
    check_cursor(args[2])
    found = _open(db, args[1])
    if not found.has_fields():
        return [b"0", []]
    scan = Scan(db, args)
    items, last = found.page(scan.after, scan.count, min(_MAX_PAGE_BYTES, db.keyspace.max_bytes // 4))
    items = [item for item in items if scan.pattern.matches(unescape(item[0]))]
    return scan.reply(last, _flat(items, scan.paired))


@command("hrandfield", -2, reads=FIRST, differences=SAMPLES)
def hrandfield(db: Database, args: list[bytes]) -> Reply:
    count, with_values = sample_options(args, b"withvalues")
    found = _open(db, args[1])
    places = _random_places(db, found, count)
    flat = read_sample(db, places, lambda place: [*_flat(found.candidate(place), with_values)])
    if args[2:]:
        return Pairs(flat) if with_values else flat
    return flat[0] if flat else None


def _random_places(db: Database, found: HashView, count: int) -> list[int]:
    """Draws candidates like `random_rows`, and draws again for each that has expired."""
    size, left = found.size, found.candidates()
    if size == left:
        return random_rows(db, size, count)
    places: list[int] = []
    moved: dict[int, int] = {}  # A shuffle of Fisher and Yates that stores only what it has changed.
    wanted, draws = sample_size(size, count), 0
    while len(places) < wanted:
        if draws % MAX_PAGE == 0:
            db.check_time()
        draws += 1
        index = db.random.randrange(left)
        place = moved.get(index, index)
        is_alive = bool(found.candidate(place))
        if is_alive:
            places.append(place)
        if count > 0 or not is_alive:
            left -= 1
            moved[index] = moved.get(left, left)
    return places


@command("hincrby", 4, reads=FIRST, writes=FIRST)
def hincrby(db: Database, args: list[bytes]) -> Reply:
    delta, found, field = integer(args[3]), _open(db, args[1]), storable(args[2])
    value, expires = found.get([field]).get(field, (b"0", NEVER))
    total = integer_sum(integer(value, "ERR hash value is not an integer"), delta)
    db.check_counter(args[1])
    db.edit(args[1], found.set({field: (format_integer(total), expires)})[0])
    return total


@command("hincrbyfloat", 4, reads=FIRST, writes=FIRST, differences=DECIMAL)
def hincrbyfloat(db: Database, args: list[bytes]) -> Reply:
    delta = decimal(args[3])
    if not delta.is_finite():
        raise Error("ERR value is NaN or Infinity")
    found, field = _open(db, args[1]), storable(args[2])
    value, expires = found.get([field]).get(field, (b"0", NEVER))
    total = decimal_sum(decimal(value, "ERR hash value is not a float"), delta)
    db.check_counter(args[1])
    db.edit(args[1], found.set({field: (total, expires)})[0])
    return total


def _fields_at(args: list[bytes], start: int) -> int:
    """Returns the index of the word FIELDS, which ends the options that begin at `start`."""
    for at in range(start, len(args) - 1):
        if args[at].lower() == b"fields":
            return at
    raise Error(_WRONG_COUNT)


def _counted(args: list[bytes], at: int, width: int = 1, error: str = _WRONG_COUNT) -> list[bytes]:
    """Returns the arguments after `FIELDS numfields` at index `at`; each field takes `width` of them."""
    rest = args[at + 2 :]
    if integer(args[at + 1]) * width != len(rest) or not rest:
        raise Error(error)
    return rest


def _expiry(db: Database, name: bytes, unit: bytes, time: bytes) -> int:
    """Converts an expiry option of command `name` to milliseconds since 1970; NEVER if it has no time."""
    return db.wall_ms + time_to_live(db, name, unit, integer(time), 0) if unit in TIMES else NEVER


def _read_and_expire(db: Database, name: bytes, names: list[bytes], expires: int | None) -> Reply:
    """Returns the values of fields. Gives them a new expiry time, if any; a past one removes them."""
    found, fields = _open(db, name), sought_slice(db, name, names)
    values = {field: value for field, (value, _) in found.get(fields).items()}
    if expires is not None:
        if expires <= db.wall_ms:
            db.edit(name, found.remove(fields)[0])
            return [values.pop(field, None) for field in fields]
        db.edit(name, found.set({field: (value, expires) for field, value in values.items()})[0])
    db.keyspace.check_size(sum([len(values.get(field, b"")) for field in fields]))
    return [values.get(field) for field in fields]


@command("hgetdel", -5, reads=FIRST, writes=FIRST)
def hgetdel(db: Database, args: list[bytes]) -> Reply:
    return _read_and_expire(db, args[1], _counted(args, 2), 0)


@command("hgetex", -5, reads=FIRST, writes=FIRST)
def hgetex(db: Database, args: list[bytes]) -> Reply:
    at = _fields_at(args, 2)
    unit, time = parse_options(args[2:at], GETEX_OPTIONS).get("expiry", (b"", b""))
    fields = _counted(args, at)
    _open(db, args[1])  # A wrong type is reported before a wrong time.
    return _read_and_expire(db, args[1], fields, _expiry(db, args[0], unit, time) if unit else None)


@command("hsetex", -6, reads=FIRST, writes=FIRST)
def hsetex(db: Database, args: list[bytes]) -> Reply:
    at = _fields_at(args, 2)
    options, pairs = parse_options(args[2:at], _HSETEX_OPTIONS), _counted(args, at, 2)
    found, given = _open(db, args[1]), [option for option, _ in options.values()]
    if (b"nx" if found.has_fields() else b"xx") in given:
        return 0
    unit, time = options.get("expiry", (b"", b""))
    expires = _expiry(db, args[0], unit, time)
    fields = {storable(pairs[index]): (pairs[index + 1], expires) for index in range(0, len(pairs), 2)}
    if db.collection(args[1]).large is not None:
        check_edited(len(fields))
    stored = found.get(fields)
    if (b"fnx" in given and stored) or (b"fxx" in given and len(stored) < len(fields)):
        return 0
    if unit == b"keepttl":
        fields.update({field: (fields[field][0], old[1]) for field, old in stored.items()})
    db.edit(args[1], found.set(fields)[0])
    return 1


@command("hexpire", -6, reads=FIRST, writes=FIRST)
@command("hpexpire", -6, reads=FIRST, writes=FIRST)
@command("hexpireat", -6, reads=FIRST, writes=FIRST)
@command("hpexpireat", -6, reads=FIRST, writes=FIRST)
def hexpire(db: Database, args: list[bytes]) -> Reply:
    at = _fields_at(args, 3)
    conditions, fields = expiry_conditions(args[3:at]), _counted(args, at)
    expires = _expiry(db, args[0], EXPIRY_UNITS[args[0][1:]], args[2])
    return _expire(db, args[1], fields, expires, conditions)


@command("hpersist", -5, reads=FIRST, writes=FIRST)
def hpersist(db: Database, args: list[bytes]) -> Reply:
    return [outcome or _NO_EXPIRY for outcome in _expire(db, args[1], _counted(args, 2), NEVER, {b"xx"})]


def _expire(db: Database, name: bytes, names: list[bytes], expires: int, conditions: set[bytes]) -> list[int]:
    """Sets the expiry of fields. Returns for each _NO_FIELD, 0 (condition unmet), 1 (set) or 2 (removed)."""
    found, fields = _open(db, name), sought_slice(db, name, names)
    stored = found.get(fields)
    outcomes: list[int] = []
    for field in fields:
        value, current = stored.get(field, (b"", 0))
        if current <= db.wall_ms:
            stored[field] = b"", 0  # An expired field is removed, because the clock may step back.
            outcomes.append(_NO_FIELD)
        elif may_expire(conditions, 0 if current == NEVER else current, expires):
            stored[field] = value, expires
            outcomes.append(1 if expires > db.wall_ms else 2)
        else:
            outcomes.append(0)
    db.edit(name, found.set(stored)[0])
    return outcomes


@command("httl", -5, reads=FIRST)
@command("hpttl", -5, reads=FIRST)
@command("hexpiretime", -5, reads=FIRST)
@command("hpexpiretime", -5, reads=FIRST)
def httl(db: Database, args: list[bytes]) -> Reply:
    name, fields = args[0], sought_slice(db, args[1], _counted(args, 2, error=SYNTAX))
    since, unit = db.wall_ms if name.endswith(b"ttl") else 0, 1 if name.startswith(b"hp") else 1_000
    times = {
        field: _NO_EXPIRY if expires == NEVER else (expires - since + unit // 2) // unit
        for field, (_, expires) in _open(db, args[1]).get(fields).items()
    }
    return [times.get(field, _NO_FIELD) for field in fields]
