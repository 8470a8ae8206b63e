"""The script commands. EVALSHA becomes EVAL here, so that the primary always gets the source.

A script that the node knows usually joins a window instead; see batches.py.

In a script, KEYS and SCAN search all keys of the node unless the database has a share, within the script's
time limit. They leave out the keys that the caller may not read, and their cursor holds only in scripts.
"""

from functools import partial

from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.execution import run_command
from cacheservice.frontends.resp.registry import command
from cacheservice.frontends.resp.requests import as_eval
from cacheservice.resp.protocol import OK, Error, Reply
from cacheservice.resp.scripting import DIFFERENCES, DISABLED, check_syntax, flags_of
from cacheservice.resp.table import integer
from cacheservice.server.gateway import resolve
from cacheservice.server.requests.script_cache import digest_of


@command("eval", -3, DIFFERENCES)
@command("eval_ro", -3, DIFFERENCES)
@command("evalsha", -3, DIFFERENCES)
@command("evalsha_ro", -3, DIFFERENCES)
async def eval_(conn: Connection, args: list[bytes]) -> Reply:
    return await run_command(conn, await with_source(conn, args))


async def with_source(conn: Connection, args: list[bytes]) -> list[bytes]:
    """Returns any of the EVAL commands as EVAL or EVAL_RO. Raises Error."""
    _check_enabled(conn)
    integer(args[2])
    name = args[0].lower()
    if (known := as_eval(conn.port.scripts, name, args)) is not None:
        return known
    if b"sha" in name:
        raise Error("NOSCRIPT No matching script. Please use EVAL.")
    await _add(conn, args[1])
    return args


@command("script|load", 3, DIFFERENCES)
async def load(conn: Connection, args: list[bytes]) -> Reply:
    _check_enabled(conn)
    check_syntax(args[2], conn.gateway.account(conn.caller))
    await _add(conn, args[2])
    return digest_of(args[2])


@command("script|exists", -3)
def exists(conn: Connection, args: list[bytes]) -> Reply:
    _check_enabled(conn)
    return [int(conn.port.scripts.get(digest.lower()) is not None) for digest in args[2:]]


@command("script|flush", -2, "Needs the right to invalidate all keys.")
async def flush(conn: Connection, args: list[bytes]) -> Reply:
    if [arg.lower() for arg in args[2:]] not in ([], [b"sync"], [b"async"]):
        raise Error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    conn.gateway.check_invalidation(conn.caller, [""])
    await resolve(conn.gateway.run_internal(conn.caller, conn.port.scripts.flush))
    return OK


@command("script|kill", 2, "Always NOTBUSY, because scripts have a time limit.")
def kill(_conn: Connection, _args: list[bytes]) -> Reply:
    return Error("NOTBUSY No scripts in execution right now.")


def _check_enabled(conn: Connection) -> None:
    if not conn.port.settings.redis_scripts:
        raise Error(DISABLED)


async def _add(conn: Connection, source: bytes) -> None:
    flags_of(source)
    add = partial(conn.port.scripts.add, conn.gateway.account(conn.caller), source)
    await resolve(conn.gateway.run_internal(conn.caller, add))
