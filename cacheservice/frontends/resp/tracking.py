"""Client-side caching: CLIENT TRACKING, on the node's Tracker.

A key is registered before it is read, and `Connection.push` sends an invalidation after the replies in
progress, so no change can slip in between. Expiry is reported late, so each read first looks up the
key's time to live. In any doubt the client is told to drop its copies.

BCAST reports the expiry of a key that the connection has not read when a node removes the entry, and once for
each node. It does not report the expiry of single fields of a hash.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import pairwise
from typing import cast

from cacheservice.errors import CacheServiceError
from cacheservice.frontends.resp.connection import Connection, Port
from cacheservice.frontends.resp.many_keys import QueuedSlices
from cacheservice.frontends.resp.pubsub import INVALIDATIONS
from cacheservice.frontends.resp.registry import command
from cacheservice.keys import DATABASES
from cacheservice.limits import MAX_BATCH
from cacheservice.resp.database import name_of, sought_key
from cacheservice.resp.protocol import OK, Error, Map, Push, Reply, Set
from cacheservice.resp.table import MAX_ARGUMENTS, SYNTAX, integer, lookup, names_in, shown
from cacheservice.resp.transaction import EXPIRY_ONLY, build
from cacheservice.server.gateway import BudgetedTable, Reader, TransactionResult, resolve, text_bytes

MAX_TRACKED_BYTES = 32 << 20
"""Beyond it, the oldest keys of the application with the most are invalidated."""
TRACKED_BYTES = 800
"""Approximate size of one client's tracking of one key, with its timer and without the key."""
MAX_PREFIXES = 100
MAX_PREFIX_BYTES = 4096
"""Maximum size of all prefixes of a connection."""

_SCRIPTS = {b"eval": b"eval_ro", b"evalsha": b"eval_ro", b"evalsha_ro": b"eval_ro"}
"""Scripts are tracked as EVAL_RO is, since they may read any of their keys without writing it."""
_SWITCH = "before disabling tracking for this client, and then re-enabling it with a different mode."


class TrackingTable:
    """The tracked keys of a node's clients."""

    def __init__(self, port: Port) -> None:
        self.timers: BudgetedTable[tuple[Tracking, str], asyncio.TimerHandle | None] = BudgetedTable(
            port.gateway.budgets,
            "tracked keys",
            MAX_TRACKED_BYTES,
            lambda row: row[0].invalidate(row[1]),
            is_held=True,
        )
        """By client and key, the timer for the key's expiry."""


class Tracking:
    """The state of a connection while its tracking is on."""

    def __init__(self, connection: Connection) -> None:
        self.mode = b""
        """b"bcast", b"optin", b"optout", or empty."""
        self.prefixes: tuple[bytes, ...] = ()
        self.redirect = 0
        self.has_opted = False
        """Whether CLIENT CACHING precedes the next command or transaction."""
        self._connection = connection
        self._table = cast("TrackingTable", connection.port.tracking_table)
        self._tracker = connection.gateway.tracker
        self._reader: Reader | None = None
        self._keys: set[str] = set()

    @staticmethod
    def of(connection: Connection) -> Tracking | None:
        return cast("Tracking | None", connection.tracking)

    def tracks_reads(self) -> bool:
        """Whether the next command's reads are tracked."""
        return self.has_opted == (self.mode == b"optin")

    def wants(self, key: str) -> bool:
        return not self.prefixes or _name(key).startswith(self.prefixes)

    def must_run_alone(self, args: list[bytes]) -> bool:
        """Whether a command must go through `run`, instead of sharing a window with others."""
        return self.has_opted or any(self._keys_in([args]))

    def run(self, args: list[bytes], execute: Callable[[], Reply]) -> Reply:
        """Tracks the keys that a command reads, and calls `execute`. Returns as a `Handler` does."""
        name, connection = args[0].lower(), self._connection
        if name in (b"multi", b"client") or (
            connection.intercept is not None and name not in (b"exec", b"discard")
        ):
            return execute()
        if connection.tally is not None:  # Too many keys to look at.
            if connection.tally.is_last:
                self.has_opted = False
                self.flush()
            return execute()
        commands = connection.multi.commands if name == b"exec" else [args]
        if any(isinstance(each, QueuedSlices) or len(each) > MAX_ARGUMENTS for each in commands):
            self.flush()
        if any(each[0].lower() in (b"select", b"client") for each in commands[:-1]):
            self.flush()  # They change which keys would have to be tracked.
        reads, writes = self._keys_in(commands)
        self.has_opted = False
        for key in writes:  # The feed would report them too late for the client to read its own write.
            self.invalidate(key)
        return self._read(reads, execute) if reads else execute()

    def _keys_in(self, commands: list[list[bytes]]) -> tuple[set[str], set[str]]:
        """Returns the keys to track, and the tracked keys that the commands write."""
        reads: set[str] = set()
        writes: set[str] = set()
        key = partial(sought_key, self._connection.database)
        for args in commands if self._keys or self.tracks_reads() else ():
            with suppress(Error):  # The command has no keys, or will be refused.
                found = lookup([_SCRIPTS.get(args[0].lower(), args[0]), *args[1:]])
                if written := names_in(args, found.writes):
                    writes.update(map(key, written))
                elif self.tracks_reads():
                    reads.update(filter(self.wants, map(key, names_in(args, found.reads))))
        return reads, writes & self._keys

    async def _read(self, keys: set[str], execute: Callable[[], Reply]) -> Reply:
        if len(keys) > MAX_BATCH:
            self.flush()
            return execute()
        if self._connection.tracking is not self or (reader := await self.join()) is not self._reader:
            return execute()  # The connection has closed meanwhile.
        self._tracker.track(reader, () if self.mode == b"bcast" else keys)
        for key in keys:
            if not (reader.feed.covers(key) and key.startswith(reader.prefixes)):
                self.invalidate(key)
            elif key not in self._keys:
                self._keys.add(key)
                self._set_timer(key, None)
        self._table.timers.trim()
        try:
            await self._schedule_expiry(list(keys & self._keys))
        except CacheServiceError:
            self.flush()
        return execute()

    async def _schedule_expiry(self, keys: list[str]) -> None:
        connection, loop = self._connection, asyncio.get_running_loop()
        began = loop.time()
        lookups = [build([], 2, 0, {key: EXPIRY_ONLY}) for key in keys]
        results = await resolve(connection.gateway.execute(connection.caller, lookups, None)) if keys else []
        for key, result in zip(keys, results, strict=True):
            if not isinstance(result, TransactionResult):
                self.invalidate(key)
            elif (ttl_ms := int(result.response[1])) and self._table.timers.rows.get((self, key), 0) is None:
                self._set_timer(key, loop.call_at(began + ttl_ms / 1_000, self.invalidate, key))

    def _set_timer(self, key: str, timer: asyncio.TimerHandle | None) -> None:
        self._table.timers.put((self, key), timer, key, TRACKED_BYTES + 2 * text_bytes(key))

    async def join(self) -> Reader:
        """Starts the feed at the first need, because rueidis turns tracking on even if it never caches."""
        if (reader := self._reader) is None:
            gateway, caller = self._connection.gateway, self._connection.caller
            reader = Reader(self._on_changes, partial(gateway.readable, caller), gateway.account(caller))
            self._tracker.open(reader)
            self._reader = reader
        await reader.feed.has_started.wait()
        if self.mode == b"bcast" and reader is self._reader:
            self._tracker.broadcast.add(reader)
        return reader

    def _on_changes(self, keys: list[str], is_all: bool, _: int) -> bool:
        if is_all:
            self.flush()
        for key in keys:
            if key in self._keys or (self.mode == b"bcast" and self.wants(key)):
                self.invalidate(key)
        return True

    def invalidate(self, key: str) -> None:
        self._forget(key)
        self._send([_name(key)])

    def flush(self) -> None:
        for key in list(self._keys):
            self._forget(key)
        self._send(None)

    def close(self) -> None:
        self._connection.tracking = None
        for key in list(self._keys):
            self._forget(key)
        if (reader := self._reader) is not None:
            self._reader = None
            self._tracker.close(reader)

    def _forget(self, key: str) -> None:
        if key not in self._keys:
            return
        self._keys.remove(key)
        if (timer := self._table.timers.rows[self, key]) is not None:
            timer.cancel()
        self._table.timers.remove((self, key))

    def _send(self, names: list[bytes] | None) -> None:
        connection = self._connection
        connection.port.stats.invalidations["key" if names else "all"] += 1
        target = _target(connection, self.redirect)
        if target is None:
            if connection.version == 3:
                connection.push(Push([b"tracking-redir-broken", self.redirect]))
        elif target.version == 3:
            target.push(Push([b"invalidate", names]))
        elif self.redirect and target.subscriptions:
            target.push(Push([b"message", INVALIDATIONS, names]))


def _name(key: str) -> bytes:
    """Returns the key's name in its database. As in Redis, invalidations do not say which one that is."""
    return next(
        (name for number in range(DATABASES) if (name := name_of(number, key)) is not None), key.encode()
    )


def _target(connection: Connection, redirect: int) -> Connection | None:
    target = connection.port.clients.by_id.get(redirect or connection.id)
    return target if isinstance(target, Connection) and target.account == connection.account else None


def _options(args: list[bytes]) -> tuple[bytes, list[bytes], int]:
    """Parses the options of CLIENT TRACKING. Returns the mode, the prefixes, and the id to redirect to."""
    modes, prefixes, redirect = set(), [], 0
    rest = iter(args)
    for option in map(bytes.lower, rest):
        if option in (b"bcast", b"optin", b"optout"):
            modes.add(option)
        elif option == b"noloop":
            raise Error(
                "ERR NOLOOP is not supported: other nodes do not report which client has changed a key"
            )
        elif option not in (b"prefix", b"redirect") or (value := next(rest, None)) is None:
            raise Error(SYNTAX)
        elif option == b"prefix":
            prefixes.append(value)
        else:
            redirect = integer(value) or -1
    if prefixes and b"bcast" not in modes:
        raise Error("ERR PREFIX option requires BCAST mode to be enabled")
    if len(modes) > 1 and b"bcast" in modes:
        raise Error("ERR OPTIN and OPTOUT are not compatible with BCAST")
    if len(modes) > 1:
        raise Error("ERR You can't specify both OPTIN mode and OPTOUT mode")
    return b"".join(modes), prefixes or [b""] * (b"bcast" in modes), redirect


def _checked_prefixes(prefixes: list[bytes]) -> tuple[bytes, ...]:
    if len(prefixes) > MAX_PREFIXES or sum(map(len, prefixes)) > MAX_PREFIX_BYTES:
        raise Error(f"ERR prefixes must be at most {MAX_PREFIXES}, with {MAX_PREFIX_BYTES} bytes in total")
    ordered = tuple(sorted(set(prefixes)))
    for shorter, longer in pairwise(ordered):
        if longer.startswith(shorter):
            raise Error(
                f"ERR Prefix '{shown(longer)}' overlaps with another provided prefix '{shown(shorter)}'. "
                "Prefixes for a single client must not overlap."
            )
    return ordered


@command(
    "client|tracking",
    -3,
    "No `NOLOOP`. `REDIRECT` needs a client of the same node and application.",
)
async def client_tracking(connection: Connection, args: list[bytes]) -> Reply:
    mode, given, redirect = _options(args[3:])
    current = Tracking.of(connection)
    if args[2].lower() == b"off":
        if current is not None:
            connection.on_close.remove(current.close)
            current.close()
        return OK
    if args[2].lower() != b"on":
        raise Error(SYNTAX)
    if _target(connection, redirect) is None:
        raise Error("ERR The client ID you want redirect to does not exist")
    if current is not None and current.mode != mode:
        if b"bcast" in (mode, current.mode):
            raise Error(f"ERR You can't switch BCAST mode on/off {_SWITCH}")
        if mode and current.mode:
            raise Error(f"ERR You can't switch OPTIN/OPTOUT mode {_SWITCH}")
    tracking = current or Tracking(connection)
    tracking.prefixes = _checked_prefixes([*tracking.prefixes, *given])
    tracking.mode, tracking.redirect, tracking.has_opted = mode, redirect, False
    if current is None:
        connection.tracking = tracking
        connection.on_close.append(tracking.close)
    if mode == b"bcast":
        await tracking.join()
    return OK


@command("client|caching", 3)
def client_caching(connection: Connection, args: list[bytes]) -> Reply:
    tracking = Tracking.of(connection)
    if tracking is None:
        raise Error(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT "
            "mode enabled"
        )
    mode = {b"yes": b"optin", b"no": b"optout"}.get(args[2].lower())
    if mode is None:
        raise Error(SYNTAX)
    if tracking.mode != mode:
        answer, needed = shown(args[2].upper()), shown(mode.upper())
        raise Error(f"ERR CLIENT CACHING {answer} is only valid when tracking is enabled in {needed} mode.")
    tracking.has_opted = True
    return OK


@command("client|getredir", 2)
def client_getredir(connection: Connection, _: list[bytes]) -> Reply:
    tracking = Tracking.of(connection)
    return -1 if tracking is None else tracking.redirect


@command("client|trackinginfo", 2)
def client_trackinginfo(connection: Connection, _: list[bytes]) -> Reply:
    tracking = Tracking.of(connection)
    if tracking is None:
        return Map(["flags", Set(["off"]), "redirect", -1, "prefixes", []])
    flags = [b"on", tracking.mode] if tracking.mode else [b"on"]
    if tracking.has_opted:
        flags.append(b"caching-yes" if tracking.mode == b"optin" else b"caching-no")
    if _target(connection, tracking.redirect) is None:
        flags.append(b"broken_redirect")
    return Map(["flags", Set(flags), "redirect", tracking.redirect, "prefixes", list(tracking.prefixes)])
