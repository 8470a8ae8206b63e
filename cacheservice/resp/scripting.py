"""EVAL on the primary of the script's keys. The transaction replicates the writes, not the script."""

import atexit
import re
from collections.abc import Iterator
from time import thread_time
from typing import Any, Final

from cacheservice.errors import CacheServiceError, format_key
from cacheservice.node.transactions.open_keyspace import OpenKeyspace
from cacheservice.resp.database import Database, cross_slot, error_reply, how_to_colocate, name_of, prefix_of
from cacheservice.resp.glob import Glob
from cacheservice.resp.keys import RESTORING, TYPE_NAMES
from cacheservice.resp.lua import interpreter
from cacheservice.resp.lua.interpreter import Interpreter, outcome_of
from cacheservice.resp.members import check_cursor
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
from cacheservice.resp.table import (
    COMMANDS,
    SYNTAX,
    Command,
    check_arity,
    command,
    integer,
    lower_name,
    names_in,
    shown,
    wrong_arity,
)

MAX_SCRIPT_BYTES: Final = 256 * 1024
MIN_SCAN_COUNT: Final = 100
SCAN_STEPS: Final = 4
"""Number of steps through the store, of some thousand keys each, after which a page of SCAN ends."""
SCRIPT_COMMANDS: Final = (b"eval", b"eval_ro", b"evalsha", b"evalsha_ro")
DISABLED: Final = "ERR scripts are disabled; set redis_scripts = true on every node"
DIFFERENCES: Final = "Needs `redis_scripts`; see [scripts](redis-protocol.md#lua-scripts)."

_DROPPED_BITS: Final = 38
"""Low bits of a position that a cursor leaves out, so that it is exact as a number in Lua."""
_ORDERS: Final = 1 << 20
_WRONG_ARITY: Final = "ERR Wrong number of args calling command from script"
_FLAGS: Final = {b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"}

RUNS: Final = dict.fromkeys(("ok", "error", "time_limit", "memory_limit", "busy"), 0)
"""Number of runs in this process, by outcome."""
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
    calls = _Calls(db, may_write=b"no-writes" not in flags_of(args[1]) and args[0] == b"eval")
    outcome, used_before = "ok", INTERPRETER.used_seconds
    try:
        return Encoded(
            INTERPRETER.run(
                args[1], keys, args[3 + len(keys) :], db.version, calls.call, db.keyspace.account()
            )
        )
    except Error as error:
        outcome = outcome_of(error)
        db.keyspace.report_script_error(args, error.text)
        raise
    finally:
        db.script_seconds += INTERPRETER.used_seconds - used_before
        RUNS["error" if calls.refusal else outcome] += 1
        if calls.refusal:
            raise Error(calls.refusal)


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
@command("spublish", 3)
def publish(db: Database, args: list[bytes]) -> Reply:
    db.publish(args[1], args[2])
    return 0


def check_syntax(source: bytes, account: str) -> None:
    """Raises Error if the script does not compile."""
    flags_of(source)
    INTERPRETER.run(source, None, [], 2, lambda *_: None, account)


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

    def __init__(self, db: Database, *, may_write: bool) -> None:
        assert isinstance(db.keyspace, OpenKeyspace)
        self._db = db
        self._keyspace = db.keyspace
        self._may_write = may_write
        self.refusal = ""
        """Why the script could not use or list keys. It then fails even if it catches the error."""
        self._readable: dict[bytes, str] = {}
        self._writable: dict[bytes, str] = {}
        """The names that have passed `_use` for each right, with their keys."""

    def call(self, args: list[bytes], version: int) -> Any:
        db = self._db
        connection_version, db.version = db.version, version
        try:
            reply = self._execute(args)
        except Error as error:
            reply = Error(error.text)
        except CacheServiceError as failure:
            reply = self._refuse(error_reply(failure).text)
        finally:
            db.version = connection_version
        if args and isinstance(reply, Error):  # `redis.pcall` could swallow it.
            text = reply.text.encode("utf-8", "surrogateescape").decode(errors="replace")
            self._keyspace.report_script_error(args, text)
        return _to_lua(reply, version)

    def _execute(self, args: list[bytes]) -> Reply:
        if not args:
            raise Error("ERR Please specify at least one argument for this call")
        lowered = lower_name(args[0])
        if lowered == b"keys":
            return self._keys(args)
        if lowered == b"scan":
            return self._scan(args)
        found = _checked_command(lowered, args, self._may_write)
        for name in names_in(args, found.writes):
            self._use(name, writes=True)
        for name in names_in(args, found.reads):
            self._use(name, writes=False)
        reply = self._db.call(args, found)
        self._db.count(args)
        self._keyspace.check_quotas()
        return reply

    def _use(self, name: bytes, *, writes: bool) -> None:
        passed = self._writable if writes else self._readable
        if (known := passed.get(name)) is not None:
            self._db.remember_key(name, known)
            return
        key = self._db.key(name)
        if not self._keyspace.has_same_owners(key):
            raise self._refuse(self._out_of_reach(key))
        self._keyspace.use(key, writes=writes, may_write=self._may_write)
        passed[name] = key

    def _refuse(self, text: str) -> Error:
        self.refusal = self.refusal or text
        return Error(text)

    def _out_of_reach(self, key: str) -> str:
        if not self._keyspace.has_placeholder:
            return cross_slot(self._db.number, self._keyspace.first_key, key)
        remedy = how_to_colocate(self._db.number)
        return f"CROSSSLOT A script without KEYS cannot use {format_key(key)}. Pass it in KEYS, or {remedy}"

    def _keys(self, args: list[bytes]) -> Reply:
        if len(args) != 2:
            raise Error(_WRONG_ARITY)
        names: list[Reply] = []
        deadline = thread_time() + interpreter.CPU_SECONDS
        for _, found in self._steps(Glob(args[1]), "", 0):
            names += [name for _, name in found]
            if thread_time() > deadline:
                raise self._refuse(
                    "ERR the node has too many keys for KEYS in a script; use SCAN in several scripts, or "
                    "give the database a share, so that only its own keys are searched"
                )
        return names

    def _scan(self, args: list[bytes]) -> Reply:
        """A cursor has a position and the order that it is in. In another order, the scan starts over."""
        if len(args) < 2:
            raise Error(_WRONG_ARITY)
        check_cursor(args[1])
        options = {name.lower(): value for name, value in zip(args[2::2], args[3::2], strict=False)}
        count = integer(options.pop(b"count", b"1"))
        glob, kind = Glob(options.pop(b"match", b"*")), shown(options.pop(b"type", b"")).lower()
        if options or len(args) % 2 or count < 1:
            raise Error(SYNTAX)
        order = self._keyspace.scan_order() % _ORDERS
        place = int(args[1]) // _ORDERS if int(args[1]) % _ORDERS == order else 0
        names: list[Reply] = []
        for step, (end, found) in enumerate(self._steps(glob, kind, place << _DROPPED_BITS)):
            for position, name in found:
                if len(names) >= max(count, MIN_SCAN_COUNT) and position >> _DROPPED_BITS > place:
                    return [b"%d" % ((position >> _DROPPED_BITS) * _ORDERS + order), names]
                place = position >> _DROPPED_BITS
                names.append(name)
            if step == SCAN_STEPS:
                return [b"%d" % ((end >> _DROPPED_BITS) * _ORDERS + order), names]
        return [b"0", names]

    def _steps(self, glob: Glob, kind: str, start: int) -> Iterator[tuple[int, Iterator[tuple[int, bytes]]]]:
        """Yields the matching names that the caller may read, like `OpenKeyspace.scan`."""
        number = self._db.number
        prefix = prefix_of(number, glob.prefix)
        if not self._keyspace.can_list(prefix):
            raise self._refuse(
                f"CROSSSLOT KEYS and SCAN in a script need a colocated database; {how_to_colocate(number)}"
            )
        if self._keyspace.is_restoring(prefix):
            raise self._refuse(RESTORING)
        must_prune = self._keyspace.begin_page(prefix)
        for end, found in self._keyspace.scan(prefix, start):
            yield end, self._matching(found, glob, kind)
        if must_prune:
            self._db.scanned.append(prefix)

    def _matching(self, found: list[tuple[int, str]], glob: Glob, kind: str) -> Iterator[tuple[int, bytes]]:
        for position, key in found:
            name = name_of(self._db.number, key)
            if name is not None and glob.matches(name):
                listed = self._keyspace.listed_kind(key)
                if listed and kind in ("", TYPE_NAMES[listed]):
                    yield position, name


def _checked_command(name: bytes, args: list[bytes], may_write: bool) -> Command:
    """Raises Error if the script may not call the command, whose `name` is in lower case."""
    if name in SCRIPT_COMMANDS:
        raise Error("ERR This Redis command is not allowed from script")
    found = COMMANDS.get(name)
    if found is None:
        raise Error("ERR Unknown command called from script")
    try:
        check_arity(found, args)
    except Error:
        raise Error(_WRONG_ARITY) from None
    if not may_write and (name in (b"publish", b"spublish") or names_in(args, found.writes)):
        raise Error("ERR Write commands are not allowed from read-only scripts.")
    return found


def _to_lua(reply: Reply, version: int) -> Any:
    """Converts a reply by Redis's rules. Lists and dicts become tables."""
    if isinstance(reply, bytes):
        return reply
    if isinstance(reply, int):
        return float(reply)
    if reply is None or isinstance(reply, NullArray):
        return None if version == 3 else False
    if isinstance(reply, Status):
        return {b"ok": reply.text.encode()}
    if isinstance(reply, Error):
        return {b"err": reply.text.encode("utf-8", "surrogateescape")}
    if isinstance(reply, str):
        return reply.encode()
    if isinstance(reply, float):
        return {b"double": reply} if version == 3 else format_double(reply)
    if isinstance(reply, list):
        return [_to_lua(each, version) for each in reply]
    assert isinstance(reply, (Map, Pairs, Set))
    items = [_to_lua(each, version) for each in reply.items]
    if version == 2:
        return items
    if isinstance(reply, Set):
        return {b"set": dict.fromkeys(items, True)}
    pairs = zip(items[::2], items[1::2], strict=True)
    return {b"map": dict(pairs)} if isinstance(reply, Map) else [list(pair) for pair in pairs]
