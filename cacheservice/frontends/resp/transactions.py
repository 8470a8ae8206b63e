"""MULTI, EXEC, DISCARD and WATCH.

The queued commands on keys become one transaction, and the others run after its commit. A command that
affects later ones, such as SELECT or FLUSHDB, ends a stage: the commands after it are another transaction.
So does a DEL of more keys than a transaction can have.
"""

from collections.abc import Iterable
from itertools import repeat
from typing import Final

from cacheservice.frontends.resp import oversized
from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.errors import Withheld
from cacheservice.frontends.resp.execution import reply_to, run_commands, run_slices, versions_of
from cacheservice.frontends.resp.long_commands import finish_array
from cacheservice.frontends.resp.many_keys import QueuedSlices
from cacheservice.frontends.resp.registry import LOCAL_NAMES, command, find_local
from cacheservice.frontends.resp.scripts import with_source
from cacheservice.limits import MAX_BATCH
from cacheservice.resp.blocking import BLOCKING_COMMANDS
from cacheservice.resp.database import key_of
from cacheservice.resp.protocol import (
    ARGUMENT_OVERHEAD,
    NULL_ARRAY,
    OK,
    Encoded,
    Error,
    Reply,
    Status,
    TooLarge,
    encode,
)
from cacheservice.resp.scripting import SCRIPT_COMMANDS
from cacheservice.resp.slices import indivisible
from cacheservice.resp.splitting import may_split
from cacheservice.resp.table import lookup, unknown_command
from cacheservice.resp.transaction import build
from cacheservice.rpc.server import no_room

MAX_QUEUED: Final = 5 * MAX_BATCH
"""Maximum number of commands between MULTI and EXEC."""

_QUEUED: Final = Status("QUEUED")
_OMITTED: Final = Error("ERR the command has run, but the replies exceed max_message_bytes")
_IMMEDIATE: Final = (b"exec", b"discard", b"quit", b"reset")
_FORBIDDEN: Final = (b"multi", b"watch", b"hello", b"auth")
_INDEPENDENT: Final = (
    *(b"publish", b"spublish"),
    *(b"ping", b"echo", b"time", b"info", b"client", b"script", b"unwatch"),
)
"""Commands of the front end that need not run before the later commands on keys."""


@command(
    "multi",
    1,
    "Atomic for keys with one hash tag, or colocated ones. Otherwise only reads or only blind writes.",
)
def multi(connection: Connection, _: list[bytes]) -> Reply:
    connection.intercept = _enqueue
    return OK


def _enqueue(connection: Connection, args: list[bytes]) -> Reply:
    is_script = args[0].lower() in SCRIPT_COMMANDS and len(args) > 2
    return _enqueue_script(connection, args) if is_script else _enqueue_command(connection, args)


async def _enqueue_script(connection: Connection, args: list[bytes]) -> Reply:
    try:
        return _enqueue_command(connection, await with_source(connection, args))
    except Exception:
        connection.multi.has_failed = True
        raise


def _enqueue_command(connection: Connection, args: list[bytes]) -> Reply:
    state, name = connection.multi, args[0].lower()
    try:
        if connection.is_too_new(name):
            raise unknown_command(args)
        found = find_local(args) or lookup(args)
        if name in _IMMEDIATE:
            return connection.execute(args)
        if name in _FORBIDDEN or name.endswith(b"subscribe"):
            raise Error(f"ERR Command '{found.name}' not allowed inside a transaction")
        if len(state.commands) >= MAX_QUEUED:
            raise TooLarge(f"ERR a transaction must have at most {MAX_QUEUED} commands")
        if not state.has_failed and connection.tally is not None:
            if connection.tally.reply is None:
                state.commands.append(QueuedSlices(args))
            queued = state.commands[-1]
            assert isinstance(queued, QueuedSlices)
            state.charge(queued.add(args) + ARGUMENT_OVERHEAD)
        elif not state.has_failed:
            state.charge(sum(map(len, args)) + ARGUMENT_OVERHEAD * (len(args) + 1))
            state.commands.append(args)
        else:
            state.skip(args)
    except TooLarge:
        state.overflow(args)
        raise
    except Error:
        state.clear()
        state.has_failed = True
        raise
    return _QUEUED


@command("discard", 1)
def discard(connection: Connection, _: list[bytes]) -> Reply:
    _leave(connection, "DISCARD")
    connection.multi.clear()
    return OK


@command("exec", 1, "Commands without keys, such as `PUBLISH`, run after the commit.")
def exec_(connection: Connection, _: list[bytes]) -> Reply:
    _leave(connection, "EXEC")
    if not (connection.multi.has_failed or connection.may_begin(connection.multi.size)):
        connection.multi.clear()
        raise no_room()
    return _exec(connection)


async def _exec(connection: Connection) -> Reply:
    state = connection.multi
    try:
        if state.has_failed:
            error = Error("EXECABORT Transaction discarded because of previous errors.")
            return await oversized.discard(connection, state.outdated or [], error)
        return await _run(connection, _stages(state.commands), state.watched)
    finally:
        state.clear()


def is_in_multi(connection: Connection) -> bool:
    return connection.intercept is _enqueue


def _leave(connection: Connection, name: str) -> None:
    if not is_in_multi(connection):
        raise Error(f"ERR {name} without MULTI")
    connection.intercept = None


def _has_keys(args: list[bytes]) -> bool:
    """Whether the command is a part of its stage's transaction."""
    if isinstance(args, QueuedSlices):
        return False
    name = args[0].lower()
    return name not in LOCAL_NAMES or name in SCRIPT_COMMANDS or name in BLOCKING_COMMANDS


def _stages(commands: list[list[bytes]]) -> list[list[list[bytes]]]:
    stages: list[list[list[bytes]]] = [[]]
    for args in commands:
        stages[-1].append(args)
        if not (_has_keys(args) or args[0].lower() in _INDEPENDENT):
            stages.append([])
    return stages


async def _run(connection: Connection, stages: list[list[list[bytes]]], watched: dict[str, int]) -> Reply:
    parts = [list(filter(_has_keys, stage)) for stage in stages]
    _check_slices(stages, parts, watched)
    if any(parts[1:]):
        _check_stages(connection, parts, watched)
    if watched and not parts[0] and await versions_of(connection, watched) != watched:
        return NULL_ARRAY
    replies: list[Reply] = []
    room, has_run_keyless = connection.gateway.max_message_bytes, False
    for stage, part in zip(stages, parts, strict=True):
        try:
            committed = await _commit(connection, part, watched) if part else []
        except Withheld as error:
            raise Error(error.text) if replies else error from None  # An earlier stage has run.
        if part and not committed:
            return NULL_ARRAY
        remaining = iter(committed)
        for args in stage:
            if isinstance(args, QueuedSlices):
                reply = await run_slices(connection, args.slices())
            elif _has_keys(args):
                reply = next(remaining)
            else:
                if has_run_keyless:  # A transaction may have thousands.
                    await connection.gateway.scheduler.pause("command")
                reply, has_run_keyless = await reply_to(connection, args), True
            encoded = encode(reply, connection.version)
            room -= len(encoded)
            replies.append(Encoded(encoded) if room >= 0 else _OMITTED)
            connection.count_refusal(args, reply if room >= 0 else _OMITTED)
    return finish_array(connection, replies)


async def _commit(connection: Connection, part: list[list[bytes]], watched: dict[str, int]) -> list[Reply]:
    try:
        replies = await run_commands(connection, indivisible(part), watched)
    except Error as error:
        if not watched and oversized.lacked_room(error):
            await _discard_outdated(connection, part, repeat(error))
        raise
    if not watched and any(map(oversized.is_error, replies)):
        await _discard_outdated(connection, part, replies)
    return replies


async def _discard_outdated(
    connection: Connection, part: list[list[bytes]], replies: Iterable[Reply]
) -> None:
    if oversized.are_unconditional(part):
        names = oversized.outdated_by_replies(part, replies, connection.port.max_value_bytes)
        await oversized.discard(connection, names, None)


def _check_slices(
    stages: list[list[list[bytes]]], parts: list[list[list[bytes]]], watched: dict[str, int]
) -> None:
    """Raises Error if a command has to run in slices, but the transaction must not be split."""
    sliced: list[list[bytes]] = [args for stage in stages for args in stage if isinstance(args, QueuedSlices)]
    if sliced and (watched or not may_split([*sliced, *[args for part in parts for args in part]])):
        raise Error(f"EXECABORT Transaction discarded, because a command has more than {MAX_BATCH} keys.")


def _check_stages(connection: Connection, parts: list[list[list[bytes]]], watched: dict[str, int]) -> None:
    """Raises Error, before the first stage runs, if the commands need an atomicity that they cannot have."""
    commands = [args for part in parts for args in part]
    if watched or not may_split(commands):
        if watched or commands not in parts:
            raise Error("EXECABORT Transaction discarded, because SELECT, KEYS or the like would divide it.")
        build(commands, connection.version, connection.database, None, connection.gateway.colocation)


@command(
    "watch",
    -2,
    "The keys must have the transaction's hash tag, or be colocated with it. "
    "`DEL` of a missing key counts as a change, and so does any node's failure, arrival or departure.",
)
async def watch(connection: Connection, args: list[bytes]) -> Reply:
    state = connection.multi
    had_failed, state.has_failed = state.has_failed, True  # A pipelined EXEC must not run unguarded.
    if len(state.watched) + len(args) - 1 > MAX_BATCH:
        raise Error(f"ERR at most {MAX_BATCH} keys can be watched")
    keys = {key_of(connection.database, name) for name in args[1:]} - state.watched.keys()
    versions = await versions_of(connection, sorted(keys))
    state.charge(sum(len(key.encode()) + 3 * ARGUMENT_OVERHEAD for key in keys))
    state.watched.update(versions)
    state.has_failed = had_failed
    return OK


@command("unwatch", 1)
def unwatch(connection: Connection, _: list[bytes]) -> Reply:
    if not connection.multi.commands:  # Otherwise EXEC is running, and will do it.
        connection.multi.clear()
    return OK
