"""Parses and replays the append-only files (AOF) of Redis and Valkey."""

from __future__ import annotations

import os
import pickle
import shlex
import sqlite3
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from itertools import islice, pairwise
from pathlib import Path
from typing import Any, BinaryIO, Final, NamedTuple

from cacheservice.tools.importers.packing import UnsupportedValue
from cacheservice.tools.importers.rdb import Hash, SortedSet, parse_dump_elements
from cacheservice.tools.importers.source import MAX_SOURCE_VALUE_BYTES, TOO_LARGE, SourceFailed

_LINE_BYTES: Final = 1_024
_MAX_MANIFEST_BYTES: Final = 1024 * 1024

_CACHED_KEYS: Final = 10_000
_CACHED_BYTES = 32 * 1024 * 1024
"""Size of the cached values and applied commands at which Keyspace spills to disk."""
MAX_SPILLED_BYTES = 4 * 1024 * 1024
"""A larger value stays in memory once a command has needed it. Otherwise each command might load it anew."""

Arguments = Sequence[bytes]

_RELATIVE_TIME: Final = "relative time to live without a start time in the AOF"
_WRITTEN_KEY_POSITION: Final = {
    **dict.fromkeys(
        b"bitfield geoadd geosearchstore pfadd pfcount pfmerge zdiffstore zinterstore zrangestore"
        b" zremrangebylex zunionstore".split(),
        1,
    ),
    b"bitop": 2,
}
"""Commands that are not implemented, with the position of the only key that they write."""
_STREAM_COMMANDS: Final = frozenset(
    b"xack xackdel xadd xautoclaim xcfgset xclaim xdel xdelex xidmprecord xnack xsetid xtrim".split()
)
_ARRAY_COMMANDS: Final = frozenset(b"ardel ardelrange arinsert armset arring arseek arset".split())
_STORE_OPTION_COMMANDS: Final = frozenset({b"sort", b"georadius", b"georadiusbymember"})


WITHOUT_EFFECT: Final = frozenset(
    {b"ping", b"multi", b"exec", b"publish", b"spublish", b"function", b"script", b"replconf"}
)
"""Replicated commands that change no key."""
KNOWN_MODULES: Final = (
    b"json.",
    b"bf.",
    b"cf.",
    b"cms.",
    b"topk.",
    b"tdigest.",
    b"ts.",
    b"vadd",
    b"vrem",
    b"vsetattr",
)
"""Prefixes of module commands that change only values of their own types. Others can change any key."""


class AofReader:
    """Parses the RESP commands of an append-only file, starting at the file's current position."""

    def __init__(self, file: BinaryIO) -> None:
        self.incomplete_bytes = 0
        """Size of the unfinished command or transaction at the end, once `commands` is exhausted."""
        self._file = file
        self._start = file.tell()
        self._size = file.seek(0, os.SEEK_END)

    def commands(self) -> Iterator[list[bytes]]:
        """Yields the commands, except those of an unfinished transaction. Raises SourceFailed."""
        complete = self._file.seek(self._start)
        transaction: list[list[bytes]] | None = None
        while command := self._command():
            name = command[0].lower()
            if name == b"multi":
                transaction = []
            elif transaction is not None and name != b"exec":
                transaction.append(command)
            else:
                yield from [command] if transaction is None else transaction
                transaction, complete = None, self._file.tell()
        is_whole = command is not None and transaction is None
        self.incomplete_bytes = 0 if is_whole else self._size - complete

    def _command(self) -> list[bytes] | None:
        """Reads one command. Returns [] at the end of the file, and None if the command is truncated."""
        line = self._file.readline(_LINE_BYTES)
        while line.startswith(b"#") and line.endswith(b"\n"):  # An annotation, such as a timestamp.
            line = self._file.readline(_LINE_BYTES)
        if not line:
            return []
        if (count := self._number(line, b"*")) is None:
            return None
        if not count:
            raise self._damaged()
        command: list[bytes] = []
        for _ in range(count):
            size = self._number(self._file.readline(_LINE_BYTES), b"$")
            if size is None or size + 2 > self._size - self._file.tell():
                return None
            command.append(self._file.read(size))
            if self._file.read(2) != b"\r\n":
                raise self._damaged()
        return command

    def _number(self, line: bytes, prefix: bytes) -> int | None:
        if line.startswith(prefix) and line.endswith(b"\r\n") and line[1:-2].isdigit():
            return int(line[1:-2])
        if not line.endswith(b"\n") and self._file.tell() == self._size:
            return None
        raise self._damaged()

    def _damaged(self) -> SourceFailed:
        return SourceFailed(f"the file is damaged: it has no command before byte {self._file.tell()}")


def manifest_of(path: Path) -> Path | None:
    """Finds the AOF manifest, given its path, an appendonlydir or its parent; None for other files.

    Raises SourceFailed for a folder without exactly one manifest.
    """
    if not path.is_dir():
        return path if path.suffix == ".manifest" else None
    for pattern in ("*.manifest", "*/*.manifest"):
        found = [each for each in path.glob(pattern) if not each.name.startswith("temp-")]
        if len(found) == 1:
            return found[0]
        if found:
            raise SourceFailed(f"the folder has {len(found)} manifests: name one of them")
    raise SourceFailed("the folder has no manifest, so it is not an appendonlydir: name a file in it")


def listed_files(manifest: Path) -> list[Path]:
    """Returns the base and incremental files of an AOF manifest, in load order. Raises SourceFailed."""
    with manifest.open("rb") as file:
        text = file.read(_MAX_MANIFEST_BYTES).decode(errors="surrogateescape")
    names: dict[str, list[str]] = {"b": [], "i": [], "h": []}
    for number, line in enumerate(text.splitlines(), 1):
        try:
            if words := [] if line.startswith("#") else shlex.split(line):
                fields = dict(zip(words[::2], words[1::2], strict=True))
                if "/" in fields["file"]:
                    raise ValueError
                names[fields["type"]].append(fields["file"])
        except (KeyError, ValueError):
            raise SourceFailed(f"line {number} of {manifest.name} does not name a file of an AOF") from None
    if len(names["b"]) > 1 or not (names["b"] or names["i"]):
        raise SourceFailed(f"{manifest.name} has to list a file, and one base at most")
    return [manifest.parent / name for name in (*names["b"], *names["i"])]


class RdbReference(NamedTuple):
    """Type and file offset of an unchanged value in the base RDB file, which is read on demand."""

    value_type: int
    position: int


class LeftOut(NamedTuple):
    """Placeholder for a value that cannot be imported or reconstructed, with the reason."""

    reason: str


@dataclass(slots=True)
class StoredKey:
    value: Any
    """A bytearray, a collection (`rdb.Elements`), an RdbReference or LeftOut."""
    expires_ms: int = 0
    """Expiry time in milliseconds since 1970; 0 for never."""


class Keyspace:
    """The keys of all Redis databases during an AOF replay, in a temporary SQLite file with a write cache.

    Methods raise sqlite3.Error.
    """

    def __init__(self, load: Callable[[RdbReference], Any]) -> None:
        """`load` reads a value from the RDB file."""
        self._load = load
        self._file = sqlite3.connect("", check_same_thread=False)
        self._file.execute("PRAGMA journal_mode = OFF")
        self._file.execute("CREATE TABLE keys (space INTEGER, name BLOB, stored BLOB, UNIQUE (space, name))")
        self._spaces: dict[int, int] = {}
        """Storage number by database number, for databases that SWAPDB has exchanged."""
        self._cached: dict[tuple[int, bytes], StoredKey | None] = {}
        self._bytes = 0
        self._large: set[tuple[int, bytes]] = set()
        """The cached records that are not spilled."""

    def peek(self, database: int, name: bytes) -> StoredKey | None:
        """Returns a key's record without loading its value from the RDB file; None if it does not exist.

        The record can be changed in place until the next `spill_if_full`.
        """
        place = self._space(database), name
        if place not in self._cached:
            row = self._file.execute("SELECT stored FROM keys WHERE space = ? AND name = ?", place).fetchone()
            self._cached[place] = StoredKey(*pickle.loads(row[0])) if row else None
            self._loaded(place, len(row[0]) if row else 0)
        return self._cached[place]

    def get(self, database: int, name: bytes) -> StoredKey | None:
        """Returns a key's record, with its value loaded from the RDB file if necessary."""
        stored = self.peek(database, name)
        if stored and isinstance(stored.value, RdbReference):
            stored.value = self._load(stored.value)
            self._loaded((self._space(database), name), len(pickle.dumps(stored.value)))
        return stored

    def _loaded(self, place: tuple[int, bytes], size: int) -> None:
        if size > MAX_SPILLED_BYTES:
            self._large.add(place)
        else:
            self._bytes += size

    def put(self, database: int, name: bytes, stored: StoredKey | None) -> None:
        """Stores a key's record, or deletes the key if `stored` is None."""
        self._cached[self._space(database), name] = stored

    def spill_if_full(self, added_bytes: int) -> None:
        """Writes the cached records to disk if they exceed their memory bound. Call it between commands."""
        self._bytes += added_bytes
        if len(self._cached) - len(self._large) >= _CACHED_KEYS or self._bytes >= _CACHED_BYTES:
            kept = {place: self._cached.pop(place) for place in self._large if self._cached[place]}
            self._write()
            self._cached, self._large = kept, set(kept)

    def flush(self, database: int | None) -> None:
        """Deletes the keys of one database, or of all databases if `database` is None."""
        self._write()
        if database is None:
            self._file.execute("DELETE FROM keys")
        else:
            self._file.execute("DELETE FROM keys WHERE space = ?", (self._space(database),))

    def swap(self, first: int, second: int) -> None:
        self._spaces |= {first: self._space(second), second: self._space(first)}

    def count(self) -> int:
        self._write()
        return int(self._file.execute("SELECT count(*) FROM keys").fetchone()[0])

    def items(self) -> Iterator[tuple[int, bytes, StoredKey]]:
        """Yields (database, key, record) for every key, in a deterministic order."""
        self._write()
        databases = {space: database for database, space in self._spaces.items()}
        for space, name, stored in self._file.execute("SELECT * FROM keys ORDER BY rowid"):
            yield databases.get(space, space), name, StoredKey(*pickle.loads(stored))

    def close(self) -> None:
        self._file.close()

    def _space(self, database: int) -> int:
        return self._spaces.get(database, database)

    def _write(self) -> None:
        cached = self._cached.items()
        self._file.executemany(
            "DELETE FROM keys WHERE space = ? AND name = ?", (place for place, stored in cached if not stored)
        )
        self._file.executemany(
            "REPLACE INTO keys VALUES (?, ?, ?)",
            ((*place, pickle.dumps((stored.value, stored.expires_ms))) for place, stored in cached if stored),
        )
        self._cached, self._bytes, self._large = {}, 0, set()


class AofReplay:
    """Applies the commands of an AOF to a keyspace, as Redis does when it loads the file.

    An AOF contains only commands that took effect, so conditions (SET NX, EXPIRE GT) need no check. Keys do
    not expire during the replay, because Redis logs a DEL for each expiry.

    An unsupported command marks its target key LeftOut until the key is replaced or deleted. If the target
    key is unknown, the replay fails.
    """

    def __init__(self, keys: Keyspace) -> None:
        self.database = 0
        self._keys = keys
        self._handlers: dict[bytes, Callable[..., None]] = {
            b"select": self._select,
            b"flushall": lambda *_: keys.flush(None),
            b"flushdb": lambda *_: keys.flush(self.database),
            b"swapdb": lambda first, second: keys.swap(int(first), int(second)),
            **dict.fromkeys((b"del", b"unlink"), self._delete),
            **dict.fromkeys((b"getdel", b"delex", b"delifeq"), lambda key, *_: self._delete(key)),
            **dict.fromkeys((b"set", b"setnx", b"getset"), self._set),
            **dict.fromkeys((b"setex", b"psetex"), lambda key, _, value: self._set(key, value, b"ex")),
            **dict.fromkeys((b"mset", b"msetnx"), self._set_many),
            b"msetex": lambda count, *rest: self._set_many(
                *rest[: 2 * int(count)], options=rest[2 * int(count) :]
            ),
            b"pexpireat": lambda key, time, *_: self._expire(key, max(1, int(time))),
            b"expireat": lambda key, time, *_: self._expire(key, max(1, int(time) * 1_000)),
            b"persist": lambda key: self._expire(key, 0),
            **dict.fromkeys((b"expire", b"pexpire"), lambda key, *_: self._leave_out(key, _RELATIVE_TIME)),
            **dict.fromkeys((b"rename", b"renamenx"), lambda key, new: self._move(key, self.database, new)),
            b"move": lambda key, database, *_: self._move(key, int(database), key),
            b"copy": self._copy,
            **dict.fromkeys((b"restore", b"restore-asking"), self._restore),
            b"smove": self._move_member,
            b"lmove": self._move_element,
            b"rpoplpush": lambda key, other: self._move_element(key, other, b"right", b"left"),
            b"sunionstore": partial(self._combine, set.union),
            b"sinterstore": partial(self._combine, set.intersection),
            b"sdiffstore": partial(self._combine, set.difference),
        }

    def apply(self, command: Arguments) -> None:
        """Applies one command. Raises SourceFailed if it is malformed, or its target keys are unknown."""
        name, arguments = command[0].lower(), command[1:]
        shown = name[:64].decode(errors="replace").upper()
        try:
            if name in self._handlers:
                self._handlers[name](*arguments)
            elif name in _CHANGES:
                self._change(arguments[0], *_CHANGES[name], *arguments[1:])
            elif written := _unsupported_writes(
                name, arguments, f"changed by {shown}, which the import cannot replay"
            ):
                for key in written[0]:
                    self._leave_out(key, written[1])
            elif name not in WITHOUT_EFFECT:
                raise SourceFailed(
                    f"the command {shown} is not understood, and may have changed any key:"
                    " load the file into a server, and import from there"
                )
        except (ArithmeticError, LookupError, TypeError, ValueError):
            raise SourceFailed(f"a command {shown} does not fit its arguments or its key") from None
        self._keys.spill_if_full(sum(map(len, command)))

    def _change(self, key: bytes, kind: type[Any], change: Callable[..., Any], *arguments: Any) -> Any:
        """Calls `change` with the key's value, and returns its result; or the value, if it is LeftOut."""
        stored = self._keys.get(self.database, key) or StoredKey(kind())
        if isinstance(stored.value, LeftOut):
            return stored.value
        value: Any = stored.value
        if type(stored.value) is not kind:
            raise TypeError
        result = None
        try:
            result = change(value, *arguments)
        except UnsupportedValue as reason:
            stored.value = LeftOut(str(reason))
        self._keys.put(self.database, key, stored if stored.value or kind is bytearray else None)
        return result

    def _select(self, database: bytes) -> None:
        self.database = int(database)

    def _delete(self, *keys: bytes) -> None:
        for key in keys:
            self._keys.put(self.database, key, None)

    def _leave_out(self, key: bytes, reason: str) -> None:
        # Without a time to live: the command may have removed it.
        self._keys.put(self.database, key, StoredKey(LeftOut(reason)))

    def _set(self, key: bytes, value: bytes, *options: bytes) -> None:
        stored = StoredKey(bytearray(value))
        rest = iter(options)
        for option in map(bytes.lower, rest):
            if option in (b"pxat", b"exat"):
                stored.expires_ms = int(next(rest, b"")) * (1 if option == b"pxat" else 1_000)
            elif option in (b"px", b"ex"):
                stored.value = LeftOut(_RELATIVE_TIME)
            elif option == b"keepttl" and (before := self._keys.peek(self.database, key)):
                stored.expires_ms = before.expires_ms
            elif option.startswith(b"if"):
                next(rest, None)
        self._keys.put(self.database, key, stored)

    def _set_many(self, *pairs: bytes, options: Arguments = ()) -> None:
        for key, value in _pairs(pairs):
            self._set(key, value, *options)

    def _expire(self, key: bytes, expires_ms: int) -> None:
        if stored := self._keys.peek(self.database, key):
            stored.expires_ms = expires_ms

    def _move(self, key: bytes, database: int, new: bytes) -> None:
        stored = self._keys.peek(self.database, key)
        self._delete(key)
        self._keys.put(database, new, stored)

    def _copy(self, key: bytes, new: bytes, *options: bytes) -> None:
        names = [option.lower() for option in options]
        database = int(options[names.index(b"db") + 1]) if b"db" in names else self.database
        if stored := self._keys.peek(self.database, key):
            self._keys.put(database, new, StoredKey(copy(stored.value), stored.expires_ms))

    def _restore(self, key: bytes, time: bytes, dump: bytes, *options: bytes) -> None:
        try:
            if int(time) and b"absttl" not in map(bytes.lower, options):
                raise UnsupportedValue(_RELATIVE_TIME)
            self._keys.put(self.database, key, StoredKey(parse_dump_elements(dump), int(time)))
        except UnsupportedValue as reason:
            self._leave_out(key, str(reason))

    def _move_member(self, key: bytes, other: bytes, member: bytes) -> None:
        self._change(key, set, set.discard, member)
        self._change(other, set, set.add, member)

    def _move_element(self, key: bytes, other: bytes, out_of: bytes, into: bytes) -> None:
        before = self._keys.peek(self.database, key)
        element = self._change(key, deque, deque.popleft if out_of.lower() == b"left" else deque.pop)
        if isinstance(element, LeftOut):
            self._leave_out(other, element.reason)
            return
        self._change(other, deque, deque.appendleft if into.lower() == b"left" else deque.append, element)
        if key == other and before:  # Rotating a list keeps its expiry, even with a single element.
            self._expire(key, before.expires_ms)

    def _combine(self, operation: Callable[..., set[bytes]], target: bytes, *keys: bytes) -> None:
        sets = [self._change(key, set, set.copy) for key in keys]
        self._delete(target)
        if unknown := next((each for each in sets if isinstance(each, LeftOut)), None):
            self._leave_out(target, unknown.reason)
        else:
            self._change(target, set, set.update, operation(*sets))


def _unsupported_writes(name: bytes, arguments: Arguments, reason: str) -> tuple[Arguments, str] | None:
    """Returns the keys that an unsupported command writes and the reason to skip them; None if unknown."""
    if name in _WRITTEN_KEY_POSITION:
        return [arguments[_WRITTEN_KEY_POSITION[name] - 1]], reason
    if name in _STORE_OPTION_COMMANDS:
        return [key for word, key in pairwise(arguments) if word.lower().startswith(b"store")], reason
    if name in _STREAM_COMMANDS or name == b"xgroup":
        return [arguments[name == b"xgroup"]], "stream"
    if name in _ARRAY_COMMANDS:
        return arguments[:1], "array"
    if name.startswith(KNOWN_MODULES):
        return arguments[::3] if name.endswith((b".mset", b".madd")) and name[:3] != b"bf." else arguments[
            :1
        ], "module"
    return None


def _pairs(arguments: Arguments) -> list[tuple[bytes, bytes]]:
    return list(zip(arguments[::2], arguments[1::2], strict=True))


def _span(length: int, start: bytes, stop: bytes) -> tuple[int, int]:
    """Turns an inclusive range of Redis, which may count from the end, into the bounds of a slice."""
    first, last = (int(each) + length if int(each) < 0 else int(each) for each in (start, stop))
    return max(0, first), max(0, last + 1)


def _increment(value: bytearray, by: bytes | int) -> None:
    value[:] = b"%d" % (int(value or b"0") + int(by))


def _overwrite(value: bytearray, offset: bytes | int, part: bytes) -> None:
    start = int(offset)
    if start + len(part) > MAX_SOURCE_VALUE_BYTES:
        raise UnsupportedValue(TOO_LARGE)
    value.extend(bytes(max(0, start - len(value))))
    value[start : start + len(part)] = part


def _set_bit(value: bytearray, offset: bytes, bit: bytes) -> None:
    at, mask = int(offset) // 8, 0x80 >> int(offset) % 8
    before = value[at] if at < len(value) else 0
    _overwrite(value, at, bytes([before | mask if int(bit) else before & ~mask]))


def _pop(take: Callable[[deque[bytes]], bytes], elements: deque[bytes], count: bytes = b"1") -> None:
    for _ in range(min(int(count), len(elements))):
        take(elements)


def _trim(elements: deque[bytes], start: bytes, stop: bytes) -> None:
    kept = list(islice(elements, *_span(len(elements), start, stop)))
    elements.clear()
    elements.extend(kept)


def _remove_elements(elements: deque[bytes], count: bytes, element: bytes) -> None:
    places = [place for place, each in enumerate(elements) if each == element]
    for place in reversed(places[int(count) :] if int(count) <= 0 else places[: int(count)]):
        del elements[place]


def _insert(elements: deque[bytes], where: bytes, pivot: bytes, element: bytes) -> None:
    elements.insert(elements.index(pivot) + (where.lower() == b"after"), element)


def _remove(collection: dict[bytes, Any], *names: bytes) -> None:
    for name in names:
        collection.pop(name, None)


def _set_fields(fields: Hash, *pairs: bytes) -> None:
    fields.update((name, (value, 0)) for name, value in _pairs(pairs))


def _increment_field(fields: Hash, name: bytes, by: bytes) -> None:
    value, expires_ms = fields.get(name, (b"0", 0))
    fields[name] = b"%d" % (int(value) + int(by)), expires_ms


def _options_and_fields(arguments: Arguments, width: int = 1) -> tuple[list[bytes], Arguments]:
    """Splits `options FIELDS count fields options`, in which each field has `width` arguments."""
    words = [argument.lower() for argument in arguments]
    start = words.index(b"fields") + 2
    end = start + width * int(arguments[start - 1])
    return words[: start - 2] + words[end:], arguments[start:end]


def _expire_fields(fields: Hash, time: bytes, *arguments: bytes) -> None:
    options, names = _options_and_fields(arguments)
    new = int(time)
    for name in filter(fields.__contains__, names):
        value, old = fields[name]
        holds = {b"nx": not old, b"xx": bool(old), b"gt": 0 < old < new, b"lt": not old or new < old}
        if all(holds[option] for option in options):
            fields[name] = value, new


def _set_expiring_fields(fields: Hash, *arguments: bytes) -> None:
    options, pairs = _options_and_fields(arguments, 2)
    if {b"ex", b"px", b"exat"} & set(options):
        raise UnsupportedValue(_RELATIVE_TIME)
    time = int(options[options.index(b"pxat") + 1]) if b"pxat" in options else 0
    for name, value in _pairs(pairs):
        fields[name] = value, fields[name][1] if b"keepttl" in options and name in fields else time


def _add_scores(scores: SortedSet, *arguments: bytes) -> None:
    options: set[bytes] = set()
    while arguments[0].lower() in (b"nx", b"xx", b"gt", b"lt", b"ch", b"incr"):
        options.add(arguments[0].lower())
        arguments = arguments[1:]
    for score, member in _pairs(arguments):
        old = scores.get(member)
        new = _float(score) + (old or 0.0) if b"incr" in options else _float(score)
        if old is None:
            is_refused = b"xx" in options
        else:
            is_refused = (
                b"nx" in options or (b"gt" in options and new <= old) or (b"lt" in options and new >= old)
            )
        if not is_refused:
            scores[member] = new


def _float(text: bytes) -> float:
    return float.fromhex(text.decode()) if b"x" in text.lower() else float(text)


def _remove_ranks(scores: SortedSet, start: bytes, stop: bytes) -> None:
    ranked = sorted(scores, key=lambda member: (scores[member], member))
    _remove(scores, *ranked[slice(*_span(len(ranked), start, stop))])


def _remove_scores(scores: SortedSet, least: bytes, limit: bytes) -> None:
    low, high = _float(least.removeprefix(b"(")), _float(limit.removeprefix(b"("))
    excluded = [bound for bound, text in ((low, least), (high, limit)) if text.startswith(b"(")]
    _remove(
        scores,
        *[member for member, score in scores.items() if low <= score <= high and score not in excluded],
    )


_CHANGES: Final[dict[bytes, tuple[type, Callable[..., Any]]]] = {
    b"append": (bytearray, lambda value, part: _overwrite(value, len(value), part)),
    b"setrange": (bytearray, _overwrite),
    b"setbit": (bytearray, _set_bit),
    b"incr": (bytearray, lambda value: _increment(value, 1)),
    b"decr": (bytearray, lambda value: _increment(value, -1)),
    b"incrby": (bytearray, _increment),
    b"decrby": (bytearray, lambda value, by: _increment(value, -int(by))),
    **dict.fromkeys((b"lpush", b"lpushx"), (deque, lambda elements, *new: elements.extendleft(new))),
    **dict.fromkeys((b"rpush", b"rpushx"), (deque, lambda elements, *new: elements.extend(new))),
    b"lpop": (deque, partial(_pop, deque.popleft)),
    b"rpop": (deque, partial(_pop, deque.pop)),
    b"lset": (deque, lambda elements, index, element: elements.__setitem__(int(index), element)),
    b"ltrim": (deque, _trim),
    b"lrem": (deque, _remove_elements),
    b"linsert": (deque, _insert),
    b"sadd": (set, lambda members, *new: members.update(new)),
    b"srem": (set, lambda members, *old: members.difference_update(old)),
    **dict.fromkeys((b"hset", b"hmset", b"hsetnx"), (Hash, _set_fields)),
    b"hdel": (Hash, _remove),
    b"hgetdel": (Hash, lambda fields, *rest: _remove(fields, *_options_and_fields(rest)[1])),
    b"hincrby": (Hash, _increment_field),
    b"hpexpireat": (Hash, _expire_fields),
    b"hpersist": (Hash, lambda fields, *rest: _expire_fields(fields, b"0", *rest)),
    b"hsetex": (Hash, _set_expiring_fields),
    b"zadd": (SortedSet, _add_scores),
    b"zincrby": (SortedSet, lambda scores, by, member: _add_scores(scores, b"incr", by, member)),
    b"zrem": (SortedSet, _remove),
    b"zpopmin": (SortedSet, lambda scores, count=b"1": _remove_ranks(scores, b"0", b"%d" % (int(count) - 1))),
    b"zpopmax": (SortedSet, lambda scores, count=b"1": _remove_ranks(scores, b"-" + count, b"-1")),
    b"zremrangebyrank": (SortedSet, _remove_ranks),
    b"zremrangebyscore": (SortedSet, _remove_scores),
}
"""Commands that change the value of their first key: its type, and a function that changes it."""
