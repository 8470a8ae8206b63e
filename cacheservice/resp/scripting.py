"""EVAL on the primary of the script's keys. The transaction replicates the writes, not the script."""

from __future__ import annotations

import atexit
import re
from itertools import islice
from typing import Any, Final
from urllib.parse import quote, unquote_to_bytes

from cacheservice.limits import MAX_BATCH
from cacheservice.resp.database import Database
from cacheservice.resp.lua.interpreter import Interpreter, outcome_of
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
MAX_UNDECLARED: Final = 1_000
"""Maximum number of keys outside KEYS that one run reports."""
SCRIPT_COMMANDS: Final = (b"eval", b"eval_ro", b"evalsha", b"evalsha_ro")
DISABLED: Final = "ERR scripts are disabled; set redis_scripts = true on every node"
DIFFERENCES: Final = "Needs `redis_scripts`; see [scripts](../guides/redis-protocol.md#lua-scripts)."

_UNDECLARED: Final = "ERR the script must declare these keys in KEYS:"
_UNDECLARED_REPLY: Final = b"-" + _UNDECLARED.encode()
_FLAGS: Final = {b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}

RUNS: Final = dict.fromkeys(("ok", "error", "undeclared_keys", "time_limit", "memory_limit", "busy"), 0)
"""Number of runs in this process, by outcome."""
INTERPRETER = Interpreter()
atexit.register(INTERPRETER.close)


def _parse(args: list[bytes]) -> tuple[list[bytes], list[bytes], list[bytes]]:
    """Returns KEYS, ARGV, and the names that `with_keys` has added."""
    number, *added = args[2].split(b" ", MAX_BATCH)
    count = integer(number)
    if count < 0:
        raise Error("ERR Number of keys can't be negative")
    if count > len(args) - 3:
        raise Error("ERR Number of keys can't be greater than number of args")
    return args[3 : 3 + count], args[3 + count :], [unquote_to_bytes(name) for name in added]


def declared_keys(args: list[bytes]) -> list[bytes]:
    keys, _, added = _parse(args)
    return keys + added


def with_keys(args: list[bytes], reply: Reply) -> list[bytes] | None:
    """If the script was undone because it used keys outside KEYS, returns a command that declares them too.

    So routing and rights see every key in advance (reconnaissance, as in Calvin: Thomson et al., 2012).
    The names follow the number of keys in its argument, percent-encoded.
    """
    if not (isinstance(reply, Encoded) and reply.data.startswith(_UNDECLARED_REPLY)):
        return None
    return [args[0], args[1], args[2] + reply.data[len(_UNDECLARED_REPLY) : -2], *args[3:]]


@command("eval", -3, reads=declared_keys, writes=declared_keys, differences=DIFFERENCES)
@command("eval_ro", -3, reads=declared_keys, differences=DIFFERENCES)
def eval_(db: Database, args: list[bytes]) -> Reply:
    keys, arguments, added = _parse(args)
    may_write = b"no-writes" not in flags_of(args[1]) and args[0].lower() == b"eval"
    calls = _Calls(db, {*keys, *added}, may_write)
    outcome, used_before = "ok", INTERPRETER.used_seconds
    try:
        reply = INTERPRETER.run(args[1], keys, arguments, db.version, calls.call)
        if reply.startswith(_UNDECLARED_REPLY):  # Its writes stand, so `with_keys` must not have it repeated.
            reply = b"-ERR the script returned: " + reply[1:]
        return Encoded(reply)
    except Error as error:
        outcome = outcome_of(error)
        raise
    finally:
        db.script_seconds += INTERPRETER.used_seconds - used_before
        RUNS["undeclared_keys" if calls.undeclared else outcome] += 1
        if calls.undeclared:
            raise Error(" ".join([_UNDECLARED, *[quote(name, "{}:") for name in sorted(calls.undeclared)]]))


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


class _Calls:
    """Executes the commands of one run of a script."""

    def __init__(self, db: Database, declared: set[bytes], may_write: bool) -> None:
        self._db = db
        self._declared = declared
        self._may_write = may_write
        self.undeclared: set[bytes] = set()

    def call(self, args: list[bytes], version: int) -> Any:
        db = self._db
        connection_version, db.version = db.version, version
        try:
            missing = _checked_keys(args, self._may_write) - self._declared
            for name in islice(missing, MAX_UNDECLARED - len(self.undeclared)):
                db.key(name)  # Checks the length.
                self.undeclared.add(name)
            # Such a run is undone, but goes on to find more keys.
            return False if missing else _to_lua(db.call(args), version)
        except Error as error:
            return _to_lua(error, version)
        finally:
            db.version = connection_version


def _checked_keys(args: list[bytes], may_write: bool) -> set[bytes]:
    """Returns a command's keys. Raises Error if the script may not call it."""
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
    return {*names_in(args, found.reads), *names_in(args, found.writes)}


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
