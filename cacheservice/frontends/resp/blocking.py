"""The blocking pops. The client waits here, and each key on which its turn has come gets an ordinary pop."""

import logging

from cacheservice.errors import CacheServiceError, format_key
from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.execution import run_commands
from cacheservice.frontends.resp.registry import command
from cacheservice.resp.blocking import BLOCKING_COMMANDS, BlockingPop
from cacheservice.resp.database import key_of
from cacheservice.resp.keys import ONE_TAG
from cacheservice.resp.protocol import NULL_ARRAY, Encoded, Error, Reply, encode
from cacheservice.resp.table import COMMANDS, SYNTAX, integer
from cacheservice.resp.transaction import build

_log = logging.getLogger(__name__)

_NILS = (encode(NULL_ARRAY, 2), encode(None, 2), encode(None, 3))
_NO_REPLY = Encoded(b"")
_GUIDE = "See [blocking pops](redis-protocol.md#blocking-pops)."


async def blocking_pop(connection: Connection, args: list[bytes]) -> Reply:
    pop = BlockingPop(args)
    if pop.moves:
        # Raises CrossSlot now, and not when woken.
        build([args], connection.version, connection.database, None, connection.gateway.colocation)
    names = {key_of(connection.database, name): name for name in pop.names}
    unblocked: Reply = NULL_ARRAY
    with connection.gateway.waiting(
        connection.caller, list(names), pop.kind, pop.timeout_ms or None
    ) as waiter:

        def unblock(reply: Reply) -> None:
            nonlocal unblocked
            unblocked = reply
            waiter.end()

        connection.unblock = unblock
        try:
            while not connection.has_input_ended and (key := await waiter.next_key()) is not None:
                reply = await _run(connection, pop.on_key(names[key]))
                if reply in _NILS:
                    continue
                if pop.moves or reply.startswith(b"-") or not connection.has_input_ended:
                    return Encoded(reply)
                await _put_back(connection, key, pop.reversal(reply))
        finally:
            connection.unblock = None
    if not connection.has_input_ended:
        return unblocked
    connection.quit()  # The client has left, or the node stops. As in Redis, later commands do not run.
    return _NO_REPLY


async def _run(connection: Connection, args: list[bytes]) -> bytes:
    [reply] = await run_commands(connection, [args])
    return encode(reply, connection.version)


async def _put_back(connection: Connection, key: str, reversal: list[bytes]) -> None:
    try:
        reply = await _run(connection, reversal)
    except (Error, CacheServiceError) as error:
        reply = f"-{error!r}".encode()
    if reply.startswith(b"-"):
        _log.error("elements of %s may be lost: a pop could not be undone: %r", format_key(key), reply[1:])


for _name in BLOCKING_COMMANDS:
    _differences = ONE_TAG if _name in (b"blmove", b"brpoplpush") else _GUIDE
    command(_name.decode(), COMMANDS[_name].arity, _differences)(blocking_pop)


@command("client|unblock", -3, "Reaches the clients of this node, and for an application only its own.")
def client_unblock(connection: Connection, args: list[bytes]) -> Reply:
    if len(args) > 4:
        raise Error(SYNTAX)
    reason = args[3].lower() if args[3:] else b"timeout"
    if reason not in (b"timeout", b"error"):
        raise Error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    other = connection.port.clients.by_id.get(integer(args[2]))
    if (
        not isinstance(other, Connection)
        or other.unblock is None
        or connection.account not in ("", other.account)
    ):
        return 0
    other.unblock(
        NULL_ARRAY if reason == b"timeout" else Error("UNBLOCKED client unblocked via CLIENT UNBLOCK")
    )
    return 1
