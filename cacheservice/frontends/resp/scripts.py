"""The script cache: turns EVALSHA into EVAL, so that the primary always gets the source.

Each node keeps the scripts that it has seen. It also stores a new one in the cluster, because
a connection pool behind a load balancer may send the next EVALSHA to another node. Both are kept by account,
so that one application's scripts do not displace another's.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from hashlib import sha1

from cacheservice.errors import CacheServiceError
from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.execution import run_command
from cacheservice.frontends.resp.registry import command
from cacheservice.keys import DATABASES
from cacheservice.limits import MAX_BATCH
from cacheservice.resp.protocol import OK, Error, Reply
from cacheservice.resp.scripting import DIFFERENCES, DISABLED, check_syntax, flags_of
from cacheservice.resp.table import integer
from cacheservice.resp.transaction import build
from cacheservice.server.gateway import Result, TransactionResult, resolve

_SHARED = b"{scripts}"
"""Begins the name of each account's hash of sources by digest, in a database that clients cannot select."""
_MAX_SHARED_BYTES = 1024 * 1024
_DIGEST_BYTES = 40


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
    if b"sha" not in name:
        flags_of(args[1])
        if conn.port.scripts.get(_account(conn), digest := _digest(args[1])) is None:
            with suppress(CacheServiceError):  # The script may run although the shared hash is unavailable.
                await _share(conn, digest, args[1])
            _remember(conn, args[1])
        return args
    source = await _find(conn, args[1])
    if source is None:
        raise Error("NOSCRIPT No matching script. Please use EVAL.")
    return [name.replace(b"sha", b""), source, *args[2:]]


@command("script|load", 3, DIFFERENCES)
async def load(conn: Connection, args: list[bytes]) -> Reply:
    _check_enabled(conn)
    check_syntax(args[2], _account(conn))
    digest = _remember(conn, args[2])
    await _share(conn, digest, args[2])
    return digest


async def _share(conn: Connection, digest: bytes, source: bytes) -> None:
    own = _SHARED + _account(conn).encode()
    store = [b"hset", own, digest, source]
    _, usage = await _on_shared(conn, store, [b"memory", b"usage", own])
    if usage.startswith(b":") and int(usage[1:]) > _MAX_SHARED_BYTES:
        await _on_shared(conn, [b"del", own], store)


@command("script|exists", -3)
async def exists(conn: Connection, args: list[bytes]) -> Reply:
    _check_enabled(conn)
    return [int(await _find(conn, digest) is not None) for digest in args[2:]]


@command("script|flush", -2, "Other nodes keep the scripts that they have run.")
async def flush(conn: Connection, args: list[bytes]) -> Reply:
    if [arg.lower() for arg in args[2:]] not in ([], [b"sync"], [b"async"]):
        raise Error("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    deletion = build([[b"del", *_shared_hashes(conn)]], 2, DATABASES)
    _replies(await resolve(conn.gateway.execute(conn.caller, [deletion], None)))
    conn.port.scripts.clear()
    return OK


@command("script|kill", 2, "Always NOTBUSY, because scripts have a time limit.")
def kill(_conn: Connection, _args: list[bytes]) -> Reply:
    return Error("NOTBUSY No scripts in execution right now.")


def _check_enabled(conn: Connection) -> None:
    if not conn.port.settings.redis_scripts:
        raise Error(DISABLED)


def _account(conn: Connection) -> str:
    return conn.gateway.account(conn.caller)


def _shared_hashes(conn: Connection) -> list[bytes]:
    """Returns the names of all accounts' hashes, the caller's first."""
    accounts = dict.fromkeys([_account(conn), "", *sorted(conn.gateway.budgets.accounts.applications)])
    return [_SHARED + account.encode() for account in accounts][:MAX_BATCH]


def _digest(source: bytes) -> bytes:
    return sha1(source).hexdigest().encode()


def _remember(conn: Connection, source: bytes) -> bytes:
    flags_of(source)
    digest = _digest(source)
    conn.port.scripts.put(_account(conn), digest, source)
    return digest


async def _find(conn: Connection, digest: bytes) -> bytes | None:
    digest, account = digest.lower(), _account(conn)
    if conn.port.scripts.get(account, digest) is None and len(digest) == _DIGEST_BYTES:
        await asyncio.sleep(0)  # SCRIPT EXISTS may ask for thousands.
        for reply in await _on_shared(conn, *([b"hget", name, digest] for name in _shared_hashes(conn))):
            header, _, rest = reply.partition(b"\r\n")
            if header.startswith(b"$") and rest:
                _remember(conn, rest[:-2])  # Under its true digest, in case the field was overwritten.
    return conn.port.scripts.get(account, digest)


async def _on_shared(conn: Connection, *commands: list[bytes]) -> list[bytes]:
    return _replies(
        await resolve(conn.gateway.execute_internal(conn.caller, build(list(commands), 2, DATABASES)))
    )


def _replies(results: list[Result]) -> list[bytes]:
    [result] = results
    if isinstance(result, Exception):
        raise result
    assert isinstance(result, TransactionResult)
    return result.response
