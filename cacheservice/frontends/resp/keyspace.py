"""The commands on a whole database, built on the cluster's scans and prefix invalidations."""

import random
from collections.abc import AsyncIterator

from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.registry import command
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.resp.database import names_of, prefix_of
from cacheservice.resp.glob import Glob
from cacheservice.resp.keys import RESTORING, TYPE_NAMES
from cacheservice.resp.members import check_cursor
from cacheservice.resp.protocol import ARGUMENT_OVERHEAD, OK, Encoded, Error, Reply, encode
from cacheservice.resp.table import SYNTAX, integer, shown
from cacheservice.server.codecs.decode import DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE
from cacheservice.server.gateway import KeyPage, RangeKind, resolve
from cacheservice.util.text import truncate
from cacheservice.v1.cache_pb2 import ScanRequest

_ANY = Glob(b"*")
_NAMES_PER_STEP = 64
_LOADING = "Answers `LOADING` while a node restores its snapshot in the background."


@command(
    "scan",
    -2,
    f"`COUNT` is a hint, kept between 100 and 1,000. Starts over if the cluster changes. {_LOADING}",
)
async def scan(conn: Connection, args: list[bytes]) -> Reply:
    check_cursor(args[1])
    options = {name.lower(): value for name, value in zip(args[2::2], args[3::2], strict=False)}
    count = integer(options.pop(b"count", b"1"))
    glob, kind = Glob(options.pop(b"match", b"*")), shown(options.pop(b"type", b"")).lower()
    if options or len(args) % 2 or count < 1:
        raise Error(SYNTAX)
    page = await _page(conn, glob, int(args[1]), min(max(count, DEFAULT_PAGE_SIZE), MAX_PAGE_SIZE))
    return [b"%i" % page.following, await _names(conn, page, glob, kind)]


@command("keys", 2, f"Not a snapshot. Fails if the reply would exceed `max_message_bytes`. {_LOADING}")
async def keys(conn: Connection, args: list[bytes]) -> Reply:
    glob, limit = Glob(args[1]), int(conn.port.settings.max_message_bytes)
    found: set[bytes] = set()
    encoded: list[bytes] = []
    held = 0
    try:
        async for page in _pages(conn, glob):
            names = set(await _names(conn, page, glob)) - found
            await conn.gateway.scheduler.pause("scan")
            size = sum(map(len, names)) + len(names) * ARGUMENT_OVERHEAD
            if held + size > limit:
                raise Error(f"ERR the reply must be at most {limit} bytes (max_message_bytes); use SCAN")
            found |= names
            encoded.append(b"".join([encode(name, 2) for name in names]))
            held += size
            conn.budget.hold(size)
            conn.regulate()
    finally:
        conn.budget.free(held)
    return Encoded(b"".join([b"*%d\r\n" % len(found), *encoded]))


@command("dbsize", 1, "Scans all keys of the database.")
async def dbsize(conn: Connection, _args: list[bytes]) -> Reply:
    count, fingerprint = 0, 0
    async for page in _pages(conn, _ANY, read_only=True):
        if page.fingerprint != fingerprint:
            count, fingerprint = 0, page.fingerprint
        count += len(await _names(conn, page, _ANY))
    return count


@command("randomkey", 1, "Chooses among the first keys of a scan.")
async def randomkey(conn: Connection, _args: list[bytes]) -> Reply:
    async for page in _pages(conn, _ANY, read_only=True):
        if names := await _names(conn, page, _ANY):
            return random.choice(names)
    return None


@command("flushall", -1, "Needs the right to invalidate. Concurrent writes may survive.")
@command(
    "flushdb", -1, "Like `FLUSHALL`. In database 0, it spares journaled, strict and `noeviction` namespaces."
)
async def flush(conn: Connection, args: list[bytes]) -> Reply:
    if [arg.lower() for arg in args[1:]] not in ([], [b"sync"], [b"async"]):
        raise Error(SYNTAX)
    if args[0].lower() == b"flushall":
        kind, prefix = RangeKind.PREFIX, ""
    elif conn.database:
        kind, prefix = RangeKind.PREFIX, prefix_of(conn.database)
    else:
        kind, prefix, _ = conn.gateway.emptying(conn.caller, only_database_0=True)
    await resolve(conn.gateway.invalidate(conn.caller, kind, [prefix], None))
    return OK


async def _page(conn: Connection, glob: Glob, cursor: int, size: int, *, read_only: bool = False) -> KeyPage:
    prefix = truncate(prefix_of(conn.database, glob.prefix), MAX_KEY_BYTES)
    request = ScanRequest(prefix=prefix, page_size=size, read_only=read_only)
    page: KeyPage = await resolve(conn.gateway.scan_keys(conn.caller, request, cursor))
    if page.unreachable and not read_only:
        raise Error(RESTORING)
    return page


async def _pages(conn: Connection, glob: Glob, *, read_only: bool = False) -> AsyncIterator[KeyPage]:
    cursor = 0
    while not conn.is_closed:
        page = await _page(conn, glob, cursor, MAX_PAGE_SIZE, read_only=read_only)
        yield page
        if not (cursor := page.following):
            return


async def _names(conn: Connection, page: KeyPage, glob: Glob, kind: str = "") -> list[bytes]:
    names: list[bytes] = []
    found, step = page.found, _NAMES_PER_STEP * (4 if glob.is_prefix and not kind else 1)
    for start in range(0, len(found.keys), step):
        await conn.gateway.scheduler.pause("scan")
        keys = found.keys[start : start + step]
        if kind:
            keys = [key for key in keys if kind == TYPE_NAMES[found.kinds.get(key, "value")]]
        names += glob.select(names_of(conn.database, keys))
    return names
