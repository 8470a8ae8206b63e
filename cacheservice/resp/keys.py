"""Commands for keys of any type, and for their expiry."""

import re
from typing import Final

from cacheservice.limits import MAX_TAG_BYTES, MAX_TAGS
from cacheservice.node.collections.checks import check
from cacheservice.resp.database import Database
from cacheservice.resp.protocol import OK, Error, Reply, Status
from cacheservice.resp.table import (
    ALL,
    FIRST,
    MAX_INTEGER,
    SYNTAX,
    command,
    integer,
    shown,
    unsupported,
    wrong_arity,
)
from cacheservice.store import Entry, contents_bytes
from cacheservice.store.entry import ENTRY_OVERHEAD

TYPE_NAMES: Final = {
    "": "none",
    "value": "string",
    "sorted_set": "zset",
    "hash": "hash",
    "list": "list",
    "set": "set",
}
"""Redis's name for each `Keyspace.kind`."""
NOT_ATOMIC: Final = "Atomic only with one hash tag."
_IN_STEPS: Final = f"{NOT_ATOMIC} Otherwise tagged entries and strict keys are refused."
ONE_TAG: Final = "Needs one hash tag."
RESTORING: Final = "LOADING keys cannot be listed while a node reads its snapshot; try again later"
NO_SUCH_KEY: Final = "ERR no such key"
BUSY_KEY: Final = "BUSYKEY Target key name already exists."
_DUMP_HEADER: Final = re.compile(
    rb"cacheservice([01])((?:[^\0]{1,%d}\0){0,%d})\0" % (MAX_TAG_BYTES, MAX_TAGS)
)
"""Precedes the value in a payload of DUMP: whether it is a collection, and the entry's tags."""
_OWN_FORMAT: Final = "The payload is not in Redis's format."
_CAPPED: Final = "A time to live is cut to the namespace's maximum, or to ten years."
_DRIFTS: Final = "May be off by milliseconds: nodes keep the remaining time, not the date."
_NO_CONDITIONS: Final[set[bytes]] = set()
_USUAL_MS: Final = 1 << 60
EXPIRY_UNITS: Final = {b"expire": b"ex", b"pexpire": b"px", b"expireat": b"exat", b"pexpireat": b"pxat"}


@command("del", -2, writes=ALL, differences=NOT_ATOMIC)
@command("unlink", -2, writes=ALL, differences=NOT_ATOMIC)
def delete(db: Database, args: list[bytes]) -> Reply:
    return len([name for name in args[1:] if db.delete(name)])


@command("exists", -2, reads=ALL, differences=NOT_ATOMIC)
@command("touch", -2, reads=ALL, differences=NOT_ATOMIC)
def exists(db: Database, args: list[bytes]) -> Reply:
    return len([name for name in args[1:] if db.kind(name)])


@command("type", 2, reads=FIRST)
def type_(db: Database, args: list[bytes]) -> Reply:
    return Status(TYPE_NAMES[db.kind(args[1])])


@command("rename", 3, reads=FIRST, writes=ALL, differences=_IN_STEPS)
@command("renamenx", 3, reads=FIRST, writes=ALL, differences=ONE_TAG)
def rename(db: Database, args: list[bytes]) -> Reply:
    entry, replaces = db.keyspace.dump(db.sought(args[1])), args[0] == b"rename"
    if entry is None:
        raise Error(NO_SUCH_KEY)
    if not replaces and db.kind(args[2]):
        return 0
    if args[1] != args[2]:
        db.delete(args[1])
        db.keyspace.restore(db.key(args[2]), entry)
    return OK if replaces else 1


@command("copy", -3, reads=FIRST, writes=slice(2, 3), differences=f"{_IN_STEPS} No other `DB`.")
def copy(db: Database, args: list[bytes]) -> Reply:
    replaces = copy_replaces(args, db.number)
    if args[1] == args[2]:
        raise Error("ERR source and destination objects are the same")
    entry = db.keyspace.dump(db.sought(args[1]))
    if entry is None or (db.kind(args[2]) and not replaces):
        return 0
    db.keyspace.restore(db.key(args[2]), entry)
    return 1


def copy_replaces(args: list[bytes], database: int) -> bool:
    """Checks the options of COPY, and returns whether REPLACE is among them."""
    options = [arg.lower() for arg in args[3:]]
    rest = iter(options)
    for option in rest:
        if option == b"db" and (number := next(rest, None)) is not None:
            if integer(number) != database:
                raise Error("ERR Copying to another database is not supported")
        elif option != b"replace":
            raise Error(SYNTAX)
    return b"replace" in options


@command("dump", 2, reads=FIRST, differences=_OWN_FORMAT)
def dump(db: Database, args: list[bytes]) -> Reply:
    entry = db.keyspace.dump(db.sought(args[1]), is_portable=True)
    return None if entry is None else payload_of(entry)


def payload_of(entry: Entry) -> bytes:
    tags = "".join([tag + "\0" for tag in entry.tags]).encode()
    return b"".join([b"cacheservice1" if entry.collection else b"cacheservice0", tags, b"\0", entry.value])


def entry_in(payload: bytes) -> Entry:
    """The reverse of `payload_of`. Does not check the value."""
    header = _DUMP_HEADER.match(payload)
    if header is None or header[2].decode("utf-8", "ignore").encode() != header[2]:
        raise Error("ERR DUMP payload version or checksum are wrong")
    tags = tuple(header[2].decode().split("\0")[:-1])
    return Entry(payload[header.end() :], 0, 0, tags=tags, collection=header[1] == b"1")


def has_tags(payload: bytes) -> bool:
    """Whether the entry in a payload of DUMP has tags."""
    header = _DUMP_HEADER.match(payload)
    return header is not None and bool(header[2])


@command("restore", -4, writes=FIRST, differences=f"{_OWN_FORMAT} The only option is `REPLACE`.")
def restore(db: Database, args: list[bytes]) -> Reply:
    for arg in args[4:]:
        if arg.lower() != b"replace":
            raise unsupported(arg) if arg.lower() in (b"absttl", b"idletime", b"freq") else Error(SYNTAX)
    if args[4:]:
        db.keyspace.mark_replaced(db.key(args[1]))
    if db.kind(args[1]) and not args[4:]:
        raise Error(BUSY_KEY)
    ttl_ms = integer(args[2])
    if ttl_ms < 0:
        raise Error("ERR Invalid TTL value, must be >= 0")
    entry = entry_in(args[3])
    entry.expires = db.keyspace.now + ttl_ms if ttl_ms else 0
    if entry.collection:
        check(entry.value)
    db.keyspace.restore(db.key(args[1]), entry)
    return OK


@command("memory", -2, reads=slice(2, 3), differences="Only `USAGE`: one copy's size, before compression.")
def memory(db: Database, args: list[bytes]) -> Reply:
    if args[1].lower() != b"usage":
        raise Error(f"ERR unknown subcommand '{shown(args[1])}'. Try MEMORY HELP.")
    if len(args) < 3:
        raise wrong_arity("memory|usage")
    if args[3:] and (len(args) != 5 or args[3].lower() != b"samples" or integer(args[4]) < 0):
        raise Error(SYNTAX)
    item = db.keyspace.item(db.sought(args[2]))
    return (
        max(ENTRY_OVERHEAD.values()) + len(args[2]) + len(item.data) + contents_bytes(item.data)
        if item.kind
        else None
    )


@command("expire", -3, writes=FIRST, differences=_CAPPED)
@command("pexpire", -3, writes=FIRST, differences=_CAPPED)
@command("expireat", -3, writes=FIRST, differences=_CAPPED)
@command("pexpireat", -3, writes=FIRST, differences=_CAPPED)
def expire(db: Database, args: list[bytes]) -> Reply:
    conditions = expiry_conditions(args[3:]) if len(args) > 3 else _NO_CONDITIONS
    ttl_ms = time_to_live(db, args[0], EXPIRY_UNITS[args[0]], integer(args[2]))
    if ttl_ms <= 0 and not conditions:
        return int(db.delete(args[1]))  # Like DEL, it also removes a hash whose fields have all expired.
    if not db.kind(args[1]) or not may_expire(conditions, db.ttl_ms(args[1]), ttl_ms):
        return 0
    if ttl_ms > 0:
        db.expire(args[1], ttl_ms)
    else:
        db.delete(args[1])
    return 1


def may_expire(conditions: set[bytes], current: int, new: int) -> bool:
    """Whether NX, XX, GT and LT allow a new time. The `current` one is 0 if there is none."""
    return not (
        (b"nx" if current else b"xx") in conditions
        or (b"gt" in conditions and not 0 < current < new)
        or (b"lt" in conditions and 0 < current <= new)
    )


def expiry_conditions(options: list[bytes]) -> set[bytes]:
    for option in options:
        if option.lower() not in (b"nx", b"xx", b"gt", b"lt"):
            raise Error(f"ERR Unsupported option {shown(option)}")
    conditions = {option.lower() for option in options}
    if b"nx" in conditions and len(conditions) > 1:
        raise Error("ERR NX and XX, GT or LT options at the same time are not compatible")
    if b"gt" in conditions and b"lt" in conditions:
        raise Error("ERR GT and LT options at the same time are not compatible")
    return conditions


def time_to_live(db: Database, name: bytes, unit: bytes, time: int, minimum: int = -MAX_INTEGER - 1) -> int:
    """Converts the time of command `name`, in `unit` ex, px, exat or pxat, to milliseconds from now."""
    time_ms = time * 1_000 if unit.startswith(b"e") else time
    ttl_ms = time_ms - db.wall_ms if unit.endswith(b"at") else time_ms
    is_usual = 0 < time_ms < _USUAL_MS  # Compiled code compares with the bounds of an int64 through objects.
    if not is_usual and (time_ms < minimum or db.wall_ms + ttl_ms > MAX_INTEGER):
        raise Error(f"ERR invalid expire time in '{name.lower().decode()}' command")
    return ttl_ms


@command("ttl", 2, reads=FIRST)
@command("pttl", 2, reads=FIRST)
@command("expiretime", 2, reads=FIRST)
@command("pexpiretime", 2, reads=FIRST, differences=_DRIFTS)
def ttl(db: Database, args: list[bytes]) -> Reply:
    name, time_ms = args[0], db.ttl_ms(args[1])
    if not time_ms:
        return -1 if db.kind(args[1]) else -2
    if name.endswith(b"time"):
        time_ms += db.wall_ms
    return time_ms if name.startswith(b"p") else (time_ms + 500) // 1_000


@command("persist", 2, writes=FIRST, differences="A namespace's default or maximum time to live applies.")
def persist(db: Database, args: list[bytes]) -> Reply:
    if not db.ttl_ms(args[1]):
        return 0
    db.expire(args[1], 0)
    return 1
