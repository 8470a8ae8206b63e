"""Builds the node's `Transaction` from commands: a single one, a script, a MULTI, or a pipeline."""

import secrets
from time import perf_counter, thread_time
from typing import Final

from mypy_extensions import mypyc_attr

from cacheservice.keys import RESERVED
from cacheservice.limits import MAX_BATCH
from cacheservice.node.counters import format_integer
from cacheservice.node.operations import Transaction, UndeclaredKeys
from cacheservice.node.shard.colocation import Colocation
from cacheservice.node.transactions.keyspace import Keyspace
from cacheservice.resp import bitmaps, blocking, hashes, keys, lists, scripting, sets, sorted_sets, strings
from cacheservice.resp.database import Database, cross_slot, key_of, prefix_of, sought_key
from cacheservice.resp.protocol import Error, TooLarge, encode
from cacheservice.resp.slices import UNFINISHED
from cacheservice.resp.table import FIRST, NONE, Command, has_names, lookup, names_in

COMMAND_MODULES: Final = [strings, bitmaps, keys, hashes, lists, sets, sorted_sets, blocking, scripting]
"""Importing these modules fills the table of commands."""
MAX_TOTAL_ARGUMENTS: Final = 250_000
DELETIONS: Final = ("del", "unlink")
"""The writes for which a key that is too long is merely missing."""
POPS: Final = frozenset(
    [
        *["lpop", "rpop", "lmpop", "lmove", "rpoplpush", "spop", "smove", "zpopmin", "zpopmax", "zmpop"],
        *["getdel", "getset", "hgetdel", "eval"],
        *[name.decode() for name in blocking.BLOCKING_COMMANDS],
    ]
)
"""The commands whose replies may be needed to find what they have removed or moved."""
EXPIRY_ONLY: Final = 1
"""In `watched` without commands: the caller does not need the key's state, which may take memory."""
PIPELINE_SECONDS = 0.005
"""CPU time after which the rest of a pipeline is left to another transaction."""
PIPELINE_REPLY_BYTES: Final = 16 * 1024
"""The same for the size of its replies, which the key's holders keep for a retry."""

_NO_KEYS: Final[dict[str, None]] = {}
_NOT_WATCHED: Final[dict[str, int]] = {}


class _RequestIds:
    def __init__(self) -> None:
        self.last = secrets.randbits(61)


_REQUEST_IDS: Final = _RequestIds()


class CrossSlot(Error):
    """The keys of a transaction are neither colocated nor of one hash tag, so their primaries may differ."""


@mypyc_attr(acyclic=True)
class Request:
    """The commands of a transaction, and all else that another node needs to rebuild it."""

    def __init__(
        self,
        commands: list[list[bytes]],
        version: int,
        database: int,
        watched: dict[str, int],
        is_pipeline: bool,
    ) -> None:
        self.commands = commands
        self.version = version
        self.database = database
        self.watched = watched
        self.is_pipeline = is_pipeline
        self.only_key = ""
        """The key of a lone command with `Command.has_one_key`."""
        self._size = 0

    def size(self) -> int:
        """Returns the approximate size in a message, in bytes."""
        if not self._size:
            self._size = sum(len(arg) + 8 for args in self.commands for arg in args)
            self._size += sum(len(key) for key in self.watched)
        return self._size

    def run(self, keyspace: Keyspace) -> list[bytes]:
        if not self.commands:
            states = [
                b"0" if wanted == EXPIRY_ONLY else format_integer(keyspace.watch_state(key))
                for key, wanted in self.watched.items()
            ]
            return states + [b"%d" % keyspace.next_expiry_ms(key) for key in self.watched]
        if self.is_pipeline:
            return self._run_pipeline(keyspace)
        if len(self.commands) > 1 or self.watched:
            return self._run_multi(keyspace)
        database = Database(keyspace, self.database, self.version, is_alone=True)
        args = self.commands[0]
        if self.only_key:
            database.remember_key(args[1], self.only_key)
        reply = encode(database.call(args), self.version)
        database.count(args)
        keyspace.check_size(len(reply))
        return [reply] if self.only_key else [reply, *database.follow_ups()]

    def _run_pipeline(self, keyspace: Keyspace) -> list[bytes]:
        """Runs the first commands, each with the outcome that it would have in a transaction of its own.

        A command fails, or has a long reply to a read, only as the first. It is then also the last, as
        is any command that the front end has to finish.
        """
        replies: list[bytes] = []
        size, until = 0, thread_time() + PIPELINE_SECONDS
        earliest = perf_counter() + PIPELINE_SECONDS  # Reading the CPU time is a system call.
        database = Database(keyspace, self.database, self.version, is_alone=True)
        for args in self.commands:
            found = lookup(args)
            if not keyspace.begin_command(has_names(args, found.reads)):
                break
            database.restart_time()
            reply = database.call(args, found)
            encoded = encode(reply, self.version)
            size += len(encoded)
            is_long = size > PIPELINE_REPLY_BYTES or encoded.startswith(UNFINISHED)
            must_be_first = isinstance(reply, Error) or (is_long and not has_names(args, found.writes))
            if must_be_first and replies:
                break
            database.count(args)
            replies.append(encoded)
            if must_be_first or is_long or (perf_counter() > earliest and thread_time() > until):
                break
        return replies

    def _run_multi(self, keyspace: Keyspace) -> list[bytes]:
        for key, version in self.watched.items():
            if keyspace.watch_state(key) != version:
                return []
        database = Database(keyspace, self.database, self.version)
        database.check_time()
        replies: list[bytes] = []
        size = 0
        for args in self.commands:
            replies.append(encode(database.call(args), self.version))
            database.count(args)
            database.check_time()  # Within `call`, this error would undo only the one command.
            size += len(replies[-1])
            keyspace.check_size(size)
        return replies + database.follow_ups()


def build(
    commands: list[list[bytes]],
    version: int,
    database: int,
    watched: dict[str, int] | None = None,
    colocation: Colocation | None = None,
    is_pipeline: bool = False,
) -> Transaction:
    """Returns the operation that runs the commands atomically. Raises Error.

    With `colocation`, keys that are not together raise CrossSlot. Their primary refuses them in any case.

    Its response has each command's reply, encoded in RESP `version`, and then `Database.follow_ups`. It is
    empty if a `watched` key no longer has its `Keyspace.watch_state`. Without commands, it has these states,
    and then each key's `Keyspace.next_expiry_ms`. A reply may begin with `slices.UNFINISHED`.

    The commands of a pipeline have one key. Only those with a reply have run, which is at least the first.
    """
    if len(commands) == 1 and not (watched or is_pipeline) and (found := lookup(commands[0])).has_one_key:
        return build_on_key(only_key(found, commands[0], database), commands[0], version, database)
    request = Request(commands, version, database, watched or _NOT_WATCHED, is_pipeline)
    reads: dict[str, None] = dict.fromkeys(watched) if watched else {}
    writes: dict[str, None] = {}
    if len(commands) > 1 and sum([len(args) for args in commands]) > MAX_TOTAL_ARGUMENTS:
        raise TooLarge(f"ERR a transaction must have at most {MAX_TOTAL_ARGUMENTS} arguments")
    has_script = has_eval = may_pop = False
    is_multi = len(commands) > 1 and not is_pipeline
    for args in commands:
        found = lookup(args)
        if found.is_script:
            has_script, has_eval = True, has_eval or found.name == "eval"
        # A MULTI can pop with any read and write, as with LRANGE and LTRIM.
        may_pop = may_pop or found.name in POPS or (is_multi and not has_names(args, found.writes))
        if found.reads is not NONE and not (is_pipeline and reads):
            _declare(reads, database, names_in(args, found.reads), False)
        if found.writes is not NONE and not (is_pipeline and writes):
            _declare(writes, database, names_in(args, found.writes), found.name not in DELETIONS)
    undeclared_keys = _undeclared_keys(reads, writes, database, has_eval) if has_script else None
    operation = Transaction(reads, writes, request.run, request, undeclared_keys)
    if len(operation.keys) > 1:
        _check_keys(operation.keys, database, colocation)
    check_command_count(commands)
    if writes:
        operation.request_id, operation.may_pop = next_request_id(), may_pop
        operation.only_deletes = not watched and all(lookup(args).name in DELETIONS for args in commands)
    return operation


def only_key(found: Command, args: list[bytes], database: int) -> str:
    """Returns the key of a command with `Command.has_one_key`. Raises the errors of `build`."""
    return key_of(database, args[1]) if found.writes is FIRST else sought_key(database, args[1])


def build_on_key(key: str, args: list[bytes], version: int, database: int) -> Transaction:
    """Does what `build` does for a lone command with this `only_key`."""
    found, request, declared = (
        lookup(args),
        Request([args], version, database, _NOT_WATCHED, False),
        {key: None},
    )
    request.only_key = key
    reads = declared if found.reads is FIRST else _NO_KEYS
    operation = Transaction(reads, declared if found.writes is FIRST else _NO_KEYS, request.run, request)
    if operation.writes:
        operation.request_id, operation.may_pop = next_request_id(), found.name in POPS
        operation.only_deletes = found.name in DELETIONS
    return operation


def next_request_id() -> int:
    _REQUEST_IDS.last += 1
    return _REQUEST_IDS.last


def _undeclared_keys(
    reads: dict[str, None], writes: dict[str, None], database: int, may_write: bool
) -> UndeclaredKeys:
    """Gives scripts without keys a placeholder in their database. If they may write, the operation does."""
    placeholder = "" if reads or writes else prefix_of(database) + RESERVED
    if placeholder:
        reads[placeholder] = None
    if may_write and not writes:
        writes[next(iter(reads))] = None
    return UndeclaredKeys(reads, writes, placeholder)


def check_command_count(commands: list[list[bytes]]) -> None:
    if len(commands) > MAX_BATCH:
        raise TooLarge(f"ERR a transaction must have at most {MAX_BATCH} commands on keys that are together")


def _declare(declared: dict[str, None], database: int, names: list[bytes], must_fit: bool) -> None:
    for name in names:
        if len(declared) > MAX_BATCH:
            return  # `_check_keys` refuses them in any case.
        declared[key_of(database, name) if must_fit else sought_key(database, name)] = None


def _check_keys(declared: list[str], database: int, colocation: Colocation | None) -> None:
    apart = None if colocation is None else colocation.first_apart(declared[0], declared)
    if apart is not None:
        raise CrossSlot(cross_slot(database, declared[0], apart))
    if len(declared) > MAX_BATCH:
        raise TooLarge(f"ERR a transaction must have at most {MAX_BATCH} keys")
