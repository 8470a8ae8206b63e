"""Redis's numbered databases, and the view that a command has of one.

Database 0 has the same keys as the gRPC API. Database N has those with the prefix "@dbN:", so it is the
namespace "@dbN". A name in database 0 that begins with "@db" is escaped, to keep the databases apart.
"""

from random import Random
from time import perf_counter, thread_time
from typing import Final

from mypy_extensions import mypyc_attr

from cacheservice.errors import (
    TRANSACTION_SIZE,
    CacheServiceError,
    CollectionTooLarge,
    DeadlineExceeded,
    EntryTooLarge,
    InternalError,
    InvalidArgument,
    NamespaceFull,
    PermissionDenied,
    Unavailable,
    WrongKind,
    format_key,
    value_too_large,
)
from cacheservice.keys import (
    DATABASE_MARK,
    ESCAPED_MARK,
    RESERVED,
    is_in_database_0,
    max_escaped_size,
    prefix_to_text,
    to_bytes,
    to_text,
)
from cacheservice.limits import MAX_EDITED_ELEMENTS, MAX_KEY_BYTES
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.stored import StoredCollection
from cacheservice.node.shard.colocation import TOGETHER
from cacheservice.node.transactions.keyspace import Keyspace
from cacheservice.resp import slices
from cacheservice.resp.protocol import ARGUMENT_OVERHEAD, Encoded, Error, Reply, TooLarge, encode
from cacheservice.resp.table import FIRST, Command, lookup, names_in
from cacheservice.ring import hash_tag
from cacheservice.store.prefixes import Prefixes

CPU_SECONDS = 0.3
"""CPU time after which a transaction is undone. Waiting for a busy processor does not count.

An uncompiled node needs 0.2 s for a pipeline of 3,000 HSET. A node that pauses for half a second is excluded.
"""
WRONG_TYPE: Final = "WRONGTYPE Operation against a key holding the wrong kind of value"
CROSS_SLOT: Final = "CROSSSLOT Keys in request don't hash to the same slot"
_ALWAYS_FITS: Final = MAX_KEY_BYTES // 4
"""Number of characters up to which no key is too long in UTF-8."""
_LOOKUPS_PER_CHECK: Final = 8
"""Reading the CPU time is a system call, which a command on one key does not need."""
_MAX_TIME_CHECKS: Final = 200
"""Maximum number of readings of the CPU time within CPU_SECONDS."""


def key_of(number: int, name: bytes) -> str:
    """Returns the key for a name in a database. Raises Error if it is too long."""
    key = _unchecked_key(number, name)
    if _is_too_long(key):
        size = max(len(name), len(key.encode()))
        raise Error(f"ERR key must be at most {MAX_KEY_BYTES} bytes, got {size} bytes")
    return key


def sought_key(number: int, name: bytes) -> str:
    """Returns the key to read or delete for a name. For one that is too long, no command can write that key.

    It begins like the name, and so has the same namespace and rights.
    """
    key = _unchecked_key(number, name)
    return key[: _ALWAYS_FITS - 1] + RESERVED if _is_too_long(key) else key


def _unchecked_key(number: int, name: bytes) -> str:
    return _qualified(number, to_text(name if len(name) <= MAX_KEY_BYTES else name[: MAX_KEY_BYTES + 1]))


def _is_too_long(key: str) -> bool:
    return len(key) > _ALWAYS_FITS and len(key.encode()) > MAX_KEY_BYTES


def prefix_of(number: int, start: bytes = b"") -> str:
    """Returns a prefix of the keys whose names begin with `start`. Other keys may have it too."""
    return _qualified(number, prefix_to_text(start))


def name_of(number: int, key: str) -> bytes | None:
    """Returns the name of a key in a database; None if the key belongs to another one."""
    if number:
        prefix = _qualified(number, "")
        return to_bytes(key[len(prefix) :]) if key.startswith(prefix) else None
    if key.startswith(ESCAPED_MARK):
        return to_bytes(DATABASE_MARK + key[len(ESCAPED_MARK) :])
    return to_bytes(key) if is_in_database_0(key) else None


def names_of(number: int, keys: list[str]) -> list[bytes]:
    """Returns the names of those keys that belong to the database."""
    return [name for key in keys if (name := name_of(number, key)) is not None]


def _qualified(number: int, text: str) -> str:
    if number:
        return f"{DATABASE_MARK}{number}:{text}"
    return ESCAPED_MARK + text[len(DATABASE_MARK) :] if text.startswith(DATABASE_MARK) else text


def how_to_colocate(number: int) -> str:
    """Returns the end of an error that a colocated database would not have."""
    return f'set colocate = true in [namespaces."{DATABASE_MARK}{number}"] on the nodes'


def cross_slot(number: int, first: str, other: str) -> str:
    """Returns the error for two keys that a client of a database may not use together."""
    if hash_tag(first) == hash_tag(other):
        return (
            f"{CROSS_SLOT}: {format_key(first)} and {format_key(other)} are in different namespaces, and "
            "colocate = true for one of them overrides their hash tag"
        )
    return (
        f"{CROSS_SLOT}: {format_key(first)} has the hash tag {format_key(hash_tag(first))}, and "
        f"{format_key(other)} has {format_key(hash_tag(other))}. Give them a common one, "
        f"as in {{user1}}:a and {{user1}}:b, or {how_to_colocate(number)}"
    )


def error_reply(error: CacheServiceError) -> Error:
    """Converts a node's error to a reply, with Redis's code if it has one."""
    if isinstance(error, WrongKind):
        return Error(WRONG_TYPE)
    if isinstance(error, PermissionDenied):
        return Error(f"NOPERM {error.message}")
    if error.metadata.get("bound") == TOGETHER:
        return Error(f"{CROSS_SLOT}: {error.message}")
    if error.metadata.get("field") == TRANSACTION_SIZE:
        return TooLarge(f"ERR {error.message}")
    if isinstance(error, (Unavailable, DeadlineExceeded, InternalError)):
        return Error(f"ERR {error.message} ({error.reason})")  # Marks it as a failure, and no refusal.
    return Error(f"{'OOM' if isinstance(error, (NamespaceFull, EntryTooLarge)) else 'ERR'} {error.message}")


@mypyc_attr(acyclic=True, free_list_len=1)
class Database:
    """One database within a transaction. `Keyspace` describes the methods that take a key's name."""

    def __init__(self, keyspace: Keyspace, number: int, version: int, is_alone: bool = False) -> None:
        """If the transaction's only command `is_alone`, not within MULTI, it may remain unfinished."""
        self.keyspace = keyspace
        self.number = number
        self.version = version
        """The connection's version of the protocol: 2 or 3."""
        self.wall_ms: int = keyspace.wall_ms
        self.random: Random = keyspace.random
        self.messages: list[bytes] = []
        """Channels and messages in turns, which the front end publishes after the commit."""
        self.scanned: list[str] = []
        """The prefixes of the evictable keys that scripts have listed."""
        self.script_seconds = 0.0
        """CPU time of the transaction's scripts in Lua's process, for which the node waits."""
        self._message_bytes = 0
        self._began = 0.0
        self._checked_at = 0.0
        self._lookups = 0
        self._name = b""
        self._key = ""
        """The last result of `key`, if any, for `_name`. A command asks for it several times."""
        self._is_alone = is_alone
        self._depth = 0
        self._last: Command | None = None
        self._done = 0
        self._total = 0
        """If `_done` is not 0, the running command has handled only so many of its `_total` elements."""

    @property
    def is_in_script(self) -> bool:
        return self._depth > 1

    def check_time(self) -> None:
        """Raises InvalidArgument if CPU_SECONDS have been used since the first call."""
        now = thread_time()
        self._began = self._began or now
        if now - self._began + self.script_seconds > CPU_SECONDS:
            raise InvalidArgument(
                f"a transaction must take at most {CPU_SECONDS * 1_000:.0f} ms of CPU time; use fewer "
                "commands, keys or elements, a pipeline without MULTI, or HSCAN, SSCAN and ZSCAN"
            )

    def restart_time(self) -> None:
        """Gives the next command the time that a transaction of its own would have."""
        self._began, self._lookups = 0.0, 0

    def call(self, args: list[bytes], found: Command | None = None) -> Reply:
        """Runs a command. If it raises, undoes its writes and messages, and returns the error.

        `found` is the result of `lookup`, if the caller has it.
        """
        savepoint, published = self.keyspace.savepoint(), len(self.messages)
        self._depth += 1
        try:
            if found is None:
                found = lookup(args)
            args[0] = found.lower_name
            reply = found.run(self, args)
            return self._continue(args, reply) if self._done else reply
        except (Error, CacheServiceError) as error:
            self.keyspace.roll_back()
            del self.messages[published:]
            return Error(error.text) if isinstance(error, Error) else error_reply(error)
        finally:
            self._depth -= 1
            self._last = None if self._done and self._is_alone and not self._depth else found
            self._done = 0
            self.keyspace.release(savepoint)

    def count(self, args: list[bytes]) -> None:
        """Counts the command that was just called, once for each of its keys.

        A script counts as the commands that it calls, and a sliced command with its last slice.
        """
        found = self._last
        if found is None or found.is_script:
            return
        if found.has_one_key:
            if self.keyspace.sampled(1):
                self.keyspace.record(self._sought_key(args[1]), found.writes is FIRST)
            return
        names = writes = names_in(args, found.writes)
        if found.reads is not found.writes and (reads := names_in(args, found.reads)):
            names = list(dict.fromkeys(writes + reads)) if writes else reads
        if rows := self.keyspace.sampled(len(names)):
            for row in rows:
                self.keyspace.record(self._sought_key(names[row]), row < len(writes))

    def first_slice(self, name: bytes, count: int, added: list[bytes] | None = None) -> int:
        """Returns how many of its `count` elements a command must handle now; see slices.py.

        `added` has their names, if the command stores them.
        Raises CollectionTooLarge if they must be handled atomically, and are too many for that.
        """
        if count <= slices.SLICE_ELEMENTS:
            return count
        may_pause = self._is_alone and not self.is_in_script
        if self.collection(name).large is None:  # An element then costs much less.
            done = min(count, MAX_EDITED_ELEMENTS) if may_pause else count
            size = sum(map(max_escaped_size, added[:done])) if may_pause and added else 0
            if 3 * size > self.keyspace.max_bytes:  # A sorted set's delta has each member twice.
                done = slices.SLICE_ELEMENTS
        elif may_pause or count <= MAX_EDITED_ELEMENTS:
            self.check_time()
            done = slices.SLICE_ELEMENTS
        else:
            raise CollectionTooLarge(
                f"within MULTI or a script, a command may concern at most {MAX_EDITED_ELEMENTS:,} elements "
                f"of a large collection, not {count:,}; send it alone, or fewer elements at a time"
            )
        if done < count:
            self._done, self._total = done, count
        return done

    def _continue(self, args: list[bytes], reply: Reply) -> Reply:
        """Runs the other slices of a command, or leaves them to the front end."""
        if self._is_alone and not self.is_in_script:
            return Encoded(slices.with_progress(encode(reply, self.version), self._done, self._total))
        remainder = slices.Remainder(args, self._total)
        while (following := remainder.after(self._done)) is not None:
            self._done = 0
            self.check_time()
            reply = slices.joined(reply, lookup(following).run(self, following))
        return reply

    def key(self, name: bytes) -> str:
        self._count_lookup()
        if not (self._key and name == self._name):
            self._key = key_of(self.number, name)
            self._name = name
        return self._key

    def sought(self, name: bytes) -> str:
        self._count_lookup()
        return self._sought_key(name)

    def _sought_key(self, name: bytes) -> str:
        if self._key and name == self._name:
            return self._key
        key = sought_key(self.number, name)
        if not key.endswith(RESERVED):
            self.remember_key(name, key)
        return key

    def remember_key(self, name: bytes, key: str) -> None:
        """Spares the next command the conversion of a name for which `key` has returned this before."""
        self._name, self._key = name, key

    def _count_lookup(self) -> None:
        self._lookups += 1
        if self._lookups % _LOOKUPS_PER_CHECK == 0:
            now = perf_counter()
            if now - self._checked_at > CPU_SECONDS / _MAX_TIME_CHECKS:
                self.check_time()
                self._checked_at = now

    def kind(self, name: bytes) -> str:
        return self.keyspace.kind(self.sought(name))

    def ttl_ms(self, name: bytes) -> int:
        return self.keyspace.ttl_ms(self.sought(name))

    def get(self, name: bytes) -> bytes | None:
        return self.keyspace.get(self.sought(name))

    def set(self, name: bytes, value: bytes, ttl_ms: int = 0, exact: bool = False) -> None:
        self.keyspace.set(self.key(name), value, ttl_ms, exact)

    def update(self, name: bytes, value: bytes) -> None:
        self.keyspace.update(self.key(name), value)

    def check_counter(self, name: bytes) -> None:
        self.keyspace.check_counter(self.key(name))

    def delete(self, name: bytes) -> bool:
        return self.keyspace.delete(self.sought(name))

    def expire(self, name: bytes, ttl_ms: int) -> None:
        self.keyspace.expire(self.key(name), ttl_ms)

    def collection(self, name: bytes) -> StoredCollection:
        return self.keyspace.collection(self.sought(name))

    def edit(self, name: bytes, edit: Edit | None) -> None:
        if edit is not None:
            self.keyspace.edit(self.key(name), edit)

    def follow_ups(self) -> list[bytes]:
        """Returns what the front end must do after the commit: nothing, or two items and then `messages`.

        The two are the prefix to prune and this node's id, or both empty.
        """
        if not self.scanned:
            return [b"", b"", *self.messages] if self.messages else []
        prefix = Prefixes(self.scanned).common.encode()[:MAX_KEY_BYTES]
        return [prefix, self.keyspace.node_id().encode(), *self.messages]

    def publish(self, channel: bytes, message: bytes) -> None:
        """Has a message published once the transaction has committed."""
        if len(message) > self.keyspace.max_value_bytes:
            raise value_too_large(len(message), self.keyspace.max_value_bytes)
        self._message_bytes += len(channel) + len(message) + 2 * ARGUMENT_OVERHEAD
        self.keyspace.check_size(self._message_bytes)
        self.messages += [channel, message]
