"""Executes an MGET or MSET of more keys than a batch holds as several shorter ones, one after the other."""

from collections.abc import Sequence
from typing import Final

from cacheservice.errors import AnswerTooLarge, CacheServiceError
from cacheservice.frontends.resp.batches import get_reply, set_reply
from cacheservice.frontends.resp.execution import CommandContext, held_parts, reply_too_large
from cacheservice.frontends.resp.requests import GET, Request, request_of
from cacheservice.limits import MAX_BATCH
from cacheservice.resp.protocol import SLICE_KEYS
from cacheservice.resp.splitting import MAX_PARTS
from cacheservice.resp.transaction import next_request_id
from cacheservice.server.gateway import resolve

_ARGUMENTS_PER_KEY: Final = {b"mget": 1, b"mset": 2}


async def run_plain_slices(context: CommandContext, args: list[bytes]) -> list[bytes]:
    """Returns the reply to each slice. Raises Error, or the first error of a key once all slices have run.

    For any other command, and if some keys are together and so need a transaction, it returns no reply.
    """
    name, gateway = args[0].lower(), context.gateway
    width = _ARGUMENTS_PER_KEY.get(name)
    if width is None or (len(args) - 1) % width or not MAX_BATCH < len(args[1::width]) <= MAX_PARTS:
        return []
    if b"{" in b"".join(args[1::width]):
        return []
    with held_parts(context, (len(args) - 1) // width):
        requests: list[Request] = []
        for at in range(1, len(args), width * SLICE_KEYS):
            await gateway.scheduler.pause("command")
            piece = [name, *args[at : at + width * SLICE_KEYS]]
            request = request_of(name, piece, context.version, context.database, gateway.colocation)
            if gateway.colocation.names and any(map(gateway.colocation.namespace_of, request.keys)):
                return []
            requests.append(request)
        return await (_read if requests[0].kind == GET else _write)(context, requests)


async def _read(context: CommandContext, requests: Sequence[Request]) -> list[bytes]:
    gateway, replies, size = context.gateway, [], 0
    for request in requests:
        await gateway.scheduler.pause("command")
        reads = await resolve(gateway.get_many(context.caller, request.keys, None, values_only=True))
        reply = get_reply(reads, 0, request, context.version)
        if not isinstance(reply, bytes):
            raise reply_too_large(gateway) if isinstance(reply, AnswerTooLarge) else reply
        size += len(reply)
        if size > gateway.max_message_bytes:
            raise reply_too_large(gateway)
        replies.append(reply)
    return replies


async def _write(context: CommandContext, requests: Sequence[Request]) -> list[bytes]:
    outcomes: list[bytes | CacheServiceError] = []
    for request in requests:
        await context.gateway.scheduler.pause("command")
        for write in request.sets:
            write.request_id = next_request_id()
        results = await resolve(context.gateway.execute(context.caller, request.sets, None))
        outcomes.append(set_reply(results, 0, request))
    for outcome in outcomes:
        if isinstance(outcome, CacheServiceError):
            raise outcome
    return [outcome for outcome in outcomes if isinstance(outcome, bytes)]
