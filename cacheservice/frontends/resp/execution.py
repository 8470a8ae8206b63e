"""Executes commands on keys outside a batch: atomically if the keys are together, or else in parts."""

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from cacheservice.errors import AnswerTooLarge, CacheServiceError, InvalidArgument, Postponed
from cacheservice.frontends.resp.batches import COMMANDS_PER_STEP, MAX_WINDOW_BYTES, MAX_WINDOW_KEYS
from cacheservice.frontends.resp.errors import Withheld, error_reply, is_withheld
from cacheservice.frontends.resp.many_keys import DELETIONS, SLICED, Tally
from cacheservice.frontends.resp.registry import find_local
from cacheservice.frontends.resp.turns import TurnQueue
from cacheservice.resp.database import how_to_colocate, key_of
from cacheservice.resp.keys import BUSY_KEY, NO_SUCH_KEY, copy_replaces, has_tags
from cacheservice.resp.protocol import OK, SLICE_KEYS, Encoded, Error, Reply, encode
from cacheservice.resp.slices import indivisible
from cacheservice.resp.splitting import PART_BYTES, Split, may_split
from cacheservice.resp.transaction import CrossSlot, build, next_request_id
from cacheservice.rpc.server import ConnectionBudget, no_room
from cacheservice.server.gateway import (
    Caller,
    Deferred,
    Delete,
    DeleteCause,
    DeleteOutcome,
    DeleteResult,
    Gateway,
    Transaction,
    TransactionResult,
    resolve,
)

RENAME_ATTEMPTS: Final = 5
_OTHERS_PART: Final = 4
"""While other connections use at most one part in so many of the buffers, a command may take the rest."""
_MAX_OVERDRAFT: Final = 1.5
"""How far one command may exceed the clients' part of the buffers. With 64 MiB, the longest one fits."""


class CommandContext(Protocol):
    """The part of `Connection` that this module needs."""

    gateway: Gateway
    caller: Caller
    budget: ConnectionBudget
    turns: TurnQueue
    version: int
    database: int


async def run_command(context: CommandContext, args: list[bytes]) -> Reply:
    """Executes one command of the table, which may remain unfinished. Raises Error or CacheServiceError."""
    try:
        return (await run_commands(context, [args]))[0]
    except CrossSlot:
        keys = (key_of(context.database, name) for name in args[1:3])
        if args[0].lower() not in (b"rename", b"copy") or any(map(context.gateway.is_strict, keys)):
            raise
    if args[0].lower() == b"rename":
        try:
            return await _rename(context, args[1], args[2])
        except Withheld as error:
            raise Error(error.text) from None  # The key may have been copied.
    replaces = copy_replaces(args, context.database)
    dump = await _dump(context, args[1])
    return int(dump is not None and await _restore(context, args[2], dump, replaces))


async def run_commands(
    context: CommandContext, commands: list[list[bytes]], watched: dict[str, int] | None = None
) -> list[Reply]:
    """Returns the commands' replies; none if a watched key has changed. After CrossSlot, nothing has run."""
    try:
        response = await _transact(context, commands, watched)
    except CrossSlot:
        if watched or not may_split(commands):
            raise
        args = commands[0]
        if len(commands) == 1 and len(args) > SLICE_KEYS + 1 and args[0].lower() in SLICED:
            starts = range(1, len(args), SLICE_KEYS)
            return [await run_slices(context, ([args[0], *args[at : at + SLICE_KEYS]] for at in starts))]
        return await _run_split(context, Split(commands, context.database, context.gateway.colocation))
    if len(response) > len(commands):
        await follow_up(context, *response[len(commands) :])
    return [Encoded(reply) for reply in response[: len(commands)]]


async def follow_up(context: CommandContext, scanned: bytes, primary: bytes, *messages: bytes) -> None:
    """See `Database.follow_ups`."""
    for at in range(0, len(messages), 2):
        if at:
            await context.gateway.scheduler.pause("command")
        await reply_to(context, [b"publish", messages[at], messages[at + 1]])
    if primary:
        await resolve(
            context.gateway.prune(context.caller, scanned.decode(errors="ignore"), primary.decode())
        )


async def run_slices(context: CommandContext, slices: Iterable[list[bytes]]) -> Reply:
    """Executes slices of DEL or EXISTS, not atomically. Returns the number of keys, or the first error."""
    tally = Tally()
    for args in slices:
        try:
            if args[0].lower() in DELETIONS:
                tally.add(await delete_names(context, args[1:]))
            else:
                [reply] = await _run_split(
                    context, Split([args], context.database, context.gateway.colocation)
                )
                encoded = encode(reply, context.version)
                _check(encoded)
                tally.add(int(encoded[1:]))
        except (Error, CacheServiceError) as error:
            tally.add(error_reply(error))
    return tally.reply


async def delete_names(context: CommandContext, names: list[bytes], cause: DeleteCause | None = None) -> int:
    """Deletes the keys one by one, and returns how many had an entry."""
    deletes: list[Delete] = []
    for index, name in enumerate(names):
        if index % COMMANDS_PER_STEP == 0:
            await context.gateway.scheduler.pause("command")
        with suppress(Error):  # A key that is too long is missing.
            deletes.append(Delete(key_of(context.database, name), 0, cause))
            deletes[-1].request_id = next_request_id()
    count = 0
    for result in await resolve(context.gateway.execute(context.caller, deletes, None)) if deletes else []:
        if isinstance(result, CacheServiceError):
            raise result
        assert isinstance(result, DeleteResult)
        count += result.outcome is DeleteOutcome.DELETED
    return count


async def reply_to(context: CommandContext, args: list[bytes]) -> Reply:
    """Executes a command of the front end, and waits for its reply, which may be an error."""
    try:
        local = find_local(args)
        assert local is not None
        reply = local.run(context, args)
        while isinstance(reply, Deferred) or asyncio.iscoroutine(reply):
            reply = await (resolve(reply) if isinstance(reply, Deferred) else reply)
    except (Error, CacheServiceError) as error:
        return error_reply(error)
    return reply


async def versions_of(context: CommandContext, keys: Iterable[str]) -> dict[str, int]:
    """Returns the present versions of the keys, to be passed on as `watched`."""
    reads = [build([], context.version, 0, {key: 0}) for key in keys]
    outcomes = await _execute(context, reads)
    return {read.key: int(_response(each)[0]) for read, each in zip(reads, outcomes, strict=True)}


async def _transact(
    context: CommandContext, commands: list[list[bytes]], watched: dict[str, int] | None = None
) -> list[bytes]:
    transaction = build(commands, context.version, context.database, watched, context.gateway.colocation)
    [outcome] = await _execute(context, [transaction])
    return _response(outcome)


@contextmanager
def held_parts(context: CommandContext, count: int) -> Iterator[None]:
    """Charges the connection for so many parts of a command. Raises Overloaded if others leave no room.

    The command's own bytes are no overload: a retry would have them too. It is charged at most the whole
    budget, which keeps other large commands out, because a client that overdraws the budget is dropped.
    Raises InvalidArgument if the parts would not fit even alone.
    """
    size, shared = count * PART_BYTES, context.budget.shared_budget
    if size > MAX_WINDOW_BYTES:
        if count > (most := int(shared.limit * _MAX_OVERDRAFT) // PART_BYTES):
            raise InvalidArgument.of("keys", f"at most {most:,} with this max_buffer_memory", f"{count:,}")
        if shared.used - context.budget.held > shared.limit // _OTHERS_PART and not context.budget.has_room(
            size
        ):
            raise no_room()
        size = min(size, max(0, shared.limit - context.budget.held))
    context.budget.hold(size)
    try:
        yield
    finally:
        context.budget.free(size)


def reply_too_large(gateway: Gateway) -> Error:
    return Error(f"ERR a reply must be at most {gateway.max_message_bytes} bytes (max_message_bytes)")


async def _run_split(context: CommandContext, split: Split) -> list[Reply]:
    with held_parts(context, split.part_count):
        for index in range(split.part_count):
            if index and index % COMMANDS_PER_STEP == 0:
                await context.gateway.scheduler.pause("command")
            split.add_next()
        outcomes = await _execute(
            context, (build(indivisible(group), context.version, context.database) for group in split.groups)
        )
    responses = [
        outcome if isinstance(outcome, list) else [encode(error_reply(outcome), context.version)] * len(group)
        for group, outcome in zip(split.groups, outcomes, strict=True)
    ]
    return split.replies(responses)


async def _execute(
    context: CommandContext, transactions: Iterable[Transaction]
) -> list[list[bytes] | CacheServiceError]:
    """Executes independent transactions, a window at a time. Returns the response or error of each."""
    gateway, size = context.gateway, 0
    execute = partial(gateway.execute, context.caller)
    outcomes: list[list[bytes] | CacheServiceError] = []
    remaining = iter(transactions)
    while window := await _next_window(context, remaining):
        if outcomes or len(window) > COMMANDS_PER_STEP:
            await gateway.scheduler.pause("command")
            results = await resolve(execute(window, None))
        else:
            results = await resolve(await context.turns.call(execute, window, None))
        for transaction, first in zip(window, results, strict=True):
            result = first
            if isinstance(result, (AnswerTooLarge, Postponed)):
                [result] = await resolve(await context.turns.call(execute, [transaction], None))
            if isinstance(result, CacheServiceError):
                outcomes.append(result)
                continue
            assert isinstance(result, TransactionResult)
            outcomes.append(result.response)
            size += result.size
            if size > gateway.max_message_bytes:
                raise reply_too_large(gateway)
    return outcomes


async def _next_window(context: CommandContext, transactions: Iterator[Transaction]) -> list[Transaction]:
    window: list[Transaction] = []
    size = 0
    for transaction in transactions:
        window.append(transaction)
        size += transaction.request.size()
        if size > MAX_WINDOW_BYTES or len(window) == MAX_WINDOW_KEYS:
            break
        if len(window) % COMMANDS_PER_STEP == 0:
            await context.gateway.scheduler.pause("command")
    return window


def _response(outcome: list[bytes] | CacheServiceError) -> list[bytes]:
    if isinstance(outcome, CacheServiceError):
        reply = error_reply(outcome)
        raise Withheld(reply.text) if is_withheld(outcome) else reply
    return outcome


async def _rename(context: CommandContext, source: bytes, target: bytes) -> Reply:
    """Copies the entry, and deletes the source unless it has changed. A failure may leave both keys."""
    # Renaming a key to itself checks that it exists, and that the caller may delete it.
    _check((await _transact(context, [[b"rename", source, source]]))[0])
    copied = None
    for attempt in range(RENAME_ATTEMPTS):
        watched = await versions_of(context, [key_of(context.database, source)])
        dump = await _dump(context, source)
        if dump is None:
            return OK if attempt else Error(NO_SUCH_KEY)
        if dump != copied:  # A new term also fails the watch, and a second copy could undo later writes.
            await _restore(context, target, dump, True)
            copied = dump
        if await _transact(context, [[b"del", source]], watched):
            return OK
    raise Error("ERR the key was copied but not removed, because it keeps changing; use a common hash tag")


@dataclass
class _Dump:
    payload: bytes
    expiry_time: bytes
    ttl_ms: int = field(compare=False)


async def _dump(context: CommandContext, source: bytes) -> _Dump | None:
    """Raises CrossSlot for an entry with tags, whose copy could escape a concurrent invalidation."""
    dump, expiry, ttl = await _transact(
        context, [[name, source] for name in (b"dump", b"expiretime", b"pttl")]
    )
    ttl_ms = int(ttl[1:])
    if ttl_ms < -1:
        return None
    payload = dump[dump.index(b"\n") + 1 : -2]
    if has_tags(payload):
        raise CrossSlot(
            "CROSSSLOT An entry with invalidation tags can be copied only within its hash tag, "
            f"unless you {how_to_colocate(context.database)}"
        )
    return _Dump(payload, expiry, max(0, ttl_ms))


async def _restore(context: CommandContext, target: bytes, dump: _Dump, replaces: bool) -> bool:
    restore = [b"restore", target, b"%d" % dump.ttl_ms, dump.payload]
    [reply] = await _transact(context, [[*restore, b"replace"] if replaces else restore])
    if reply == encode(Error(BUSY_KEY), context.version):
        return False
    _check(reply)
    return True


def _check(reply: bytes) -> None:
    if reply.startswith(b"-"):
        raise Error(reply[1:-2].decode("utf-8", "surrogateescape"))
