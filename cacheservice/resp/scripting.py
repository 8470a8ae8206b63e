"""EVAL on the primary of the script's keys. The transaction replicates the writes, not the script."""

from __future__ import annotations

import atexit
import re
from functools import partial
from typing import Any, Final

from cacheservice.resp.database import Database
from cacheservice.resp.lua.interpreter import Interpreter
from cacheservice.resp.protocol import (
    Encoded,
    Error,
    Map,
    NullArray,
    Pairs,
    Reply,
    Set,
    Status,
    format_double,
)
from cacheservice.resp.table import COMMANDS, command, integer, lookup, names_in, wrong_arity

MAX_SCRIPT_BYTES: Final = 256 * 1024
SCRIPT_COMMANDS: Final = (b"eval", b"eval_ro", b"evalsha", b"evalsha_ro")
DISABLED: Final = "ERR scripts are disabled; set redis_scripts = true on every node"
DIFFERENCES: Final = "Needs `redis_scripts`; see [scripts](../guides/redis-protocol.md#lua-scripts)."

_FLAGS: Final = {b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}

INTERPRETER = Interpreter()
atexit.register(INTERPRETER.close)


def declared_keys(args: list[bytes]) -> list[bytes]:
    count = integer(args[2])
    if count < 0:
        raise Error("ERR Number of keys can't be negative")
    if count > len(args) - 3:
        raise Error("ERR Number of keys can't be greater than number of args")
    return args[3 : 3 + count]


@command("eval", -3, reads=declared_keys, writes=declared_keys, differences=DIFFERENCES)
@command("eval_ro", -3, reads=declared_keys, differences=DIFFERENCES)
def eval_(db: Database, args: list[bytes]) -> Reply:
    keys = declared_keys(args)
    may_write = b"no-writes" not in flags_of(args[1]) and args[0].lower() == b"eval"
    return Encoded(
        INTERPRETER.run(args[1], keys, args[3 + len(keys) :], db.version, partial(_call, db, may_write))
    )


# Only scripts get to the next three: the front end has its own commands of these names.


@command("time", 1)
def time(db: Database, _: list[bytes]) -> Reply:
    return [b"%d" % part for part in divmod(db.wall_ms * 1_000, 1_000_000)]


@command("ping", -1)
@command("echo", 2)
def ping(_: Database, args: list[bytes]) -> Reply:
    if len(args) > 2:
        raise wrong_arity("ping")
    return args[1] if len(args) > 1 else Status("PONG")


@command("publish", 3)
def publish(db: Database, args: list[bytes]) -> Reply:
    db.publish(args[1], args[2])
    return 0


def check_syntax(source: bytes) -> None:
    """Raises Error if the script does not compile."""
    flags_of(source)
    INTERPRETER.run(source, None, [], 2, lambda *_: None)


def flags_of(source: bytes) -> set[bytes]:
    """Returns the flags of a first line "#!lua flags=...". Raises Error for a bad line or a long script."""
    if len(source) > MAX_SCRIPT_BYTES:
        raise Error(f"ERR script must be at most {MAX_SCRIPT_BYTES} bytes, got {len(source)} bytes")
    if not source.startswith(b"#!"):
        return set()
    shebang = re.match(rb"#!lua(?: +flags=(\S*))?[ \r]*\n", source)
    if shebang is None:
        raise Error("ERR Unexpected engine in script shebang, or an option other than flags")
    flags = set(filter(None, (shebang[1] or b"").split(b",")))
    if not flags <= _FLAGS:
        raise Error("ERR Unexpected flag in script shebang")
    return flags


def _call(db: Database, may_write: bool, args: list[bytes], version: int) -> Any:
    connection_version, db.version = db.version, version
    try:
        _check_call(args, may_write)
        return _to_lua(db.call(args), version)
    except Error as error:
        return _to_lua(error, version)
    finally:
        db.version = connection_version


def _check_call(args: list[bytes], may_write: bool) -> None:
    if not args:
        raise Error("ERR Please specify at least one argument for this call")
    name = args[0].lower()
    if name in SCRIPT_COMMANDS:
        raise Error("ERR This Redis command is not allowed from script")
    if name not in COMMANDS:
        raise Error("ERR Unknown command called from script")
    try:
        found = lookup(args)
    except Error:
        raise Error("ERR Wrong number of args calling command from script") from None
    if not may_write and (name == b"publish" or names_in(args, found.writes)):
        raise Error("ERR Write commands are not allowed from read-only scripts.")


def _to_lua(reply: Reply, version: int) -> Any:
    """Converts a reply by Redis's rules. Lists and dicts become tables."""
    match reply:
        case bytes():
            return reply
        case str():
            return reply.encode()
        case int():
            return float(reply)
        case None | NullArray():
            return None if version == 3 else False
        case Status() | Error():
            return {
                b"ok" if isinstance(reply, Status) else b"err": reply.text.encode("utf-8", "surrogateescape")
            }
        case float():
            return {b"double": reply} if version == 3 else format_double(reply)
        case list():
            return [_to_lua(each, version) for each in reply]
    assert isinstance(reply, Map | Pairs | Set)
    items = [_to_lua(each, version) for each in reply.items]
    if version == 2:
        return items
    if isinstance(reply, Set):
        return {b"set": dict.fromkeys(items, True)}
    pairs = zip(items[::2], items[1::2], strict=True)
    return {b"map": dict(pairs)} if isinstance(reply, Map) else [list(pair) for pair in pairs]
