"""Finishes the commands that their primary has left unfinished, over many turns of the event loop.

It encodes long replies (resp/rows.py), runs the later slices of long commands (resp/slices.py), and
publishes the messages of scripts.
"""

from collections import deque
from collections.abc import Coroutine, Sequence
from typing import Any, Final, Protocol

from cacheservice.errors import CacheServiceError
from cacheservice.frontends.resp.errors import error_reply
from cacheservice.frontends.resp.execution import CommandContext, follow_up, reply_too_large, run_command
from cacheservice.frontends.resp.oversized import discard, lacked_room, replaced_names
from cacheservice.frontends.resp.plain_slices import run_plain_slices
from cacheservice.frontends.resp.requests import Request
from cacheservice.resp.protocol import Encoded, Error, Reply, encode
from cacheservice.resp.rows import ROWS_FOLLOW, CopiedRows
from cacheservice.resp.slices import (
    FOLLOW_UPS,
    IN_PROGRESS,
    UNFINISHED,
    Remainder,
    split_follow_ups,
    split_progress,
    with_progress,
)
from cacheservice.resp.table import COMMANDS, MAX_ARGUMENTS, lookup, names_in

_ANY_LENGTH: Final = (b"hdel", b"sadd", b"srem", b"zrem")
"""The commands that may exceed MAX_ARGUMENTS. Libraries empty the index of a tag with one of them."""


class Receiver(CommandContext, Protocol):
    """The part of `Connection` that this module needs."""

    is_closed: bool

    def send_part(self, data: bytes) -> None: ...

    def abort(self) -> None: ...

    def count_refusal(self, args: list[bytes], reply: Reply) -> None: ...


def run_to_end(connection: Receiver, args: list[bytes]) -> Reply:
    """Executes one command of the table. Returns or raises as a `Handler` does."""
    if len(args) > MAX_ARGUMENTS and args[0].lower() in _ANY_LENGTH:
        nothing_done = with_progress(encode(0, connection.version), 0, len(args) - 2)
        return _Sender(connection, [nothing_done], [args]).send()
    lookup(args)  # An unknown command needs no task.
    return _run_and_finish(connection, args)


async def _run_and_finish(connection: Receiver, args: list[bytes]) -> Reply:
    try:
        slices = await run_plain_slices(connection, args)
        reply = Encoded(_joined(slices)) if slices else await run_command(connection, args)
    except (Error, CacheServiceError) as error:
        reply = error_reply(error)
    if lacked_room(reply):
        return await discard(connection, replaced_names(args), reply)
    if isinstance(reply, Encoded) and reply.data.startswith(UNFINISHED):
        return _Sender(connection, [reply.data], [args]).send()
    return reply


def finish_window(
    connection: Receiver, requests: list[Request], replies: list[bytes]
) -> Coroutine[Any, Any, Reply]:
    """Returns a coroutine that sends the replies of the first requests."""
    return _Sender(connection, replies, [each.args for each in requests]).send()


def finish_array(connection: Receiver, replies: list[Reply]) -> Reply:
    """Returns the reply of EXEC, or a coroutine that sends it."""
    if not any(isinstance(each, Encoded) and each.data.startswith(UNFINISHED) for each in replies):
        return replies
    parts = [b"*%d\r\n" % len(replies), *[encode(each, connection.version) for each in replies]]
    return _Sender(connection, parts, ()).send()


class _Sender:
    """Sends replies in their order. What is not sent yet is charged to the connection from the start."""

    def __init__(self, connection: Receiver, replies: list[bytes], commands: Sequence[list[bytes]]) -> None:
        self._connection = connection
        self._parts = deque(
            (
                CopiedRows(reply) if reply.startswith(ROWS_FOLLOW) else reply,
                commands[at] if reply.startswith(IN_PROGRESS) else [],
            )
            for at, reply in enumerate(replies)
        )
        self._held = 0
        self._hold(sum(map(len, replies)) + sum(len(arg) for _, args in self._parts for arg in args))

    async def send(self) -> Reply:
        try:
            while self._parts:
                reply, args = self._parts.popleft()
                if isinstance(reply, CopiedRows):
                    await self._send_rows(reply)
                elif args:
                    whole = await self._run_slices(args, reply)
                    self._connection.count_refusal(args, Encoded(whole))
                    self._send(whole, len(reply))
                elif reply.startswith(FOLLOW_UPS):
                    self._send(await self._follow_up(reply), len(reply))
                else:
                    self._send(reply, len(reply))
        except BaseException:
            self._connection.abort()  # An error in the middle of a reply would be taken for an element.
            raise
        finally:
            self._connection.budget.free(self._held)
        return Encoded(b"")

    def _hold(self, size: int) -> None:
        self._held += size
        self._connection.budget.hold(size)

    def _send(self, data: bytes, freed: int) -> None:
        self._held -= freed
        self._connection.budget.free(freed)
        self._connection.send_part(data)

    async def _send_rows(self, rows: CopiedRows) -> None:
        self._send(rows.first_line, 0)
        while rows.runs and not self._connection.is_closed:
            run = rows.runs.popleft()
            await self._connection.gateway.scheduler.pause("command")
            self._send(rows.encoded(run), len(run))

    async def _follow_up(self, unfinished: bytes) -> bytes:
        reply, *follow_ups = split_follow_ups(unfinished)
        try:
            await follow_up(self._connection, *follow_ups)
        except CacheServiceError as error:
            return encode(error_reply(error), self._connection.version)
        return reply

    async def _run_slices(self, args: list[bytes], first: bytes) -> bytes:
        """Returns the reply of the whole command. A write goes on even if the client has left."""
        connection, held = self._connection, self._held
        reply, done, total = split_progress(first)
        remainder, replies = Remainder(args, total), [reply]
        only_reads = not names_in(args, COMMANDS[args[0].lower()].writes)
        max_bytes = connection.gateway.max_message_bytes
        try:
            while (following := remainder.after(done)) is not None:
                outcome = encode(await run_command(connection, following), connection.version)
                reply, done, _ = split_progress(outcome)
                if reply.startswith(b"-"):
                    return reply
                replies.append(reply)
                self._hold(len(reply))
                if only_reads and self._held - held > max_bytes:
                    raise reply_too_large(connection.gateway)
        except (Error, CacheServiceError) as error:
            return encode(error_reply(error), connection.version)
        finally:
            connection.budget.free(self._held - held)
            self._held = held
        return _joined(replies)


def _joined(replies: list[bytes]) -> bytes:
    """Adds up encoded numbers, or concatenates encoded arrays or sets."""
    marker = replies[0][:1]
    if marker == b"+":
        return replies[0]
    parts = [reply.partition(b"\r\n") for reply in replies]
    count = sum(int(line[1:]) for line, _, _ in parts)
    return b"".join([b"%b%d\r\n" % (marker, count), *[items for _, _, items in parts]])
