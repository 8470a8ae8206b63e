"""Stampede protection for programs that know nothing of leases (redis_load_wait_seconds).

A GET that has missed asks for the key's lease. With the lease it returns nil, so the program loads the value,
and its ordinary SET ends the lease. Without it, the GET returns a stale value, or waits for the new one.
Under max_concurrent_loads, every nil starts a load, so a GET that gets no permit is answered with an error.

A GET waits only while it is the sole command of its connection. Others may be those of callers that share the
connection, and may include the awaited SET.

Readers that cannot wait, or have waited in vain, need permits too, and get at most about half of the limit
for one key. A key's first SET frees one permit. Its other readers keep theirs for twice as long as that load
took, since they may or may not be running the query. The misses of a pipeline are one load. Once a connection
has sent a command while a miss was being answered, it counts as shared, and misses that arrive together on it
count as up to three loads. A loader may look once more without a permit, if that GET is its connection's next
miss and sole command.

A miss that no SET follows looks like a slow load. It keeps its permit for lease_seconds, or until a later
load has been quick.
"""

import asyncio
from time import monotonic
from typing import Any

from cacheservice.errors import CacheServiceError, OriginBusy, format_key
from cacheservice.frontends.resp.connection import Connection, Port
from cacheservice.frontends.resp.errors import error_reply
from cacheservice.frontends.resp.requests import GET, Request
from cacheservice.resp.protocol import Encoded, Error, Reply, encode
from cacheservice.server.gateway import (
    BLANK_TICKET,
    CANNOT_WAIT,
    TO_LOAD,
    TOKENLESS,
    BudgetedTable,
    Get,
    GetOutcome,
    GetResult,
    Result,
    as_one_query,
    resolve,
    text_bytes,
)

MAX_EXEMPTION_BYTES = 1 << 20
EXEMPTION_BYTES = 400
"""Approximate size of an exemption from waiting, without its key."""
PAUSE_SECONDS = 10.0
"""Time for which nobody waits for a key after a wait in vain, unless it is hit. Some are never written."""
SHARED_QUERIES = 3
"""Most loads that are counted for misses that arrive together on a shared connection, one for each primary.

They may be those of several callers. But a pipeline that is too long to be read at once looks the same.
"""

_LEASE = TO_LOAD | TOKENLESS
_ANY_CLIENT = 0
_NILS = (encode(None, 2), encode(None, 3))


class StampedeGuard:
    """Revises the replies of the GET commands that have missed in a protected namespace."""

    def __init__(self, port: Port) -> None:
        self._port = port
        self._gateway = port.gateway
        self._exempt: BudgetedTable[str, tuple[int, float]] = BudgetedTable(
            port.gateway.budgets, "redis loads", MAX_EXEMPTION_BYTES
        )
        """By key, the id of the client that does not wait for it, or _ANY_CLIENT; and until when."""

    def revise(self, connection: Connection, requests: list[Request], replies: list[bytes]) -> Reply:
        """Returns a window's replies or, after a protected miss, a coroutine that rereads with leases."""
        missed: dict[int, str] = {}
        for row, reply in enumerate(replies):
            if requests[row].kind != GET or requests[row].is_array:
                continue
            key = requests[row].keys[0]
            if reply not in _NILS:
                self._exempt.remove(key)
            elif self._gateway.load_wait_ms(connection.caller, key):
                missed[row] = key
        if not missed:
            return Encoded(b"".join(replies))
        return self._read_with_leases(connection, missed, requests, replies)

    async def _read_with_leases(
        self, connection: Connection, missed: dict[int, str], requests: list[Request], replies: list[bytes]
    ) -> Reply:
        size = sum(map(len, replies))
        connection.budget.hold(size)
        try:
            if len(requests) == 1 and not self._is_exempt(missed[0], _ANY_CLIENT):
                results = [await self._read_alone(connection, missed[0])]
            else:
                results = await self._read(connection, list(missed.values()), _LEASE | CANNOT_WAIT)
        finally:
            connection.budget.free(size)
        connection.is_shared = connection.is_shared or connection.next_input().done()
        for (row, key), result in zip(missed.items(), results, strict=True):
            # A value that was written since the miss is newer than the replies behind it.
            is_new = isinstance(result, GetResult) and result.outcome is GetOutcome.HIT and not result.lease
            if is_new and requests[row].colocated_in and row < len(replies) - 1:
                self._port.stats.protected_misses["unprotected"] += 1
            else:
                replies[row] = encode(self._value(connection, key, result), connection.version)
        return Encoded(b"".join(replies))

    async def _read(
        self, connection: Connection, keys: list[str], wanted: int, wait_ms: int = 0
    ) -> list[Result]:
        """Reads with leases, and with a ticket, so that statistics do not count the misses again."""
        peer = connection.transport.get_extra_info("peername")
        # A program has a pool of connections, so its host stands for it.
        wanted = self._gateway.for_client(wanted, peer[0] if isinstance(peer, tuple) else "")
        leases = self._as_queries(connection, keys, wanted) if len(keys) > 1 else [wanted]
        reads = [Get(key, lease=lease, ticket=BLANK_TICKET) for key, lease in zip(keys, leases, strict=True)]
        timeout_ms = self._gateway.default_timeout_ms + wait_ms
        # If only some of its misses got a nil, a pipeline would fail, and no SET would free their permits.
        is_whole = len(keys) > 1 and not connection.is_shared
        try:
            return await resolve(
                self._gateway.execute(connection.caller, reads, timeout_ms, wait_ms, is_whole)
            )
        except CacheServiceError as error:
            return [error for _ in keys]

    def _as_queries(self, connection: Connection, keys: list[str], wanted: int) -> list[int]:
        """Returns `Get.lease` for each of the misses that have arrived together.

        Those of a pipeline are one load: the program handles them one after the other, or together.
        """
        queries = [as_one_query(wanted) for _ in range(SHARED_QUERIES if connection.is_shared else 1)]
        primaries = list(map(self._gateway.primary_of, keys))
        numbers = {primary: number for number, primary in enumerate(dict.fromkeys(primaries))}
        return [queries[numbers[primary] % len(queries)] for primary in primaries]

    async def _read_alone(self, connection: Connection, key: str) -> Result:
        """Reads for a connection's sole command, which may wait."""
        [result] = await self._read(connection, [key], _LEASE)
        if not _may_wait(result):
            return result
        is_limited = self._gateway.limits_loads(key)
        # A connection may carry many readers. So under a limit, only its next miss passes as the loader's.
        is_loader = _has_just_leased(connection, key) if is_limited else self._is_exempt(key, connection.id)
        if is_loader and not self._refusal(key, result):
            return result
        if (awaited := await self._wait(connection, key)) is not None:
            result = awaited
        if _may_wait(result) and is_limited:
            [result] = await self._read(connection, [key], _LEASE | CANNOT_WAIT)
        if awaited is not None and _may_wait(result) and not self._refusal(key, result):
            self._add_exemption(key, _ANY_CLIENT, PAUSE_SECONDS)
        return result

    async def _wait(self, connection: Connection, key: str) -> Result | None:
        """Waits for the key's value or lease. Returns None as soon as another command arrives."""
        interrupted = connection.next_input()
        if interrupted.done():
            return None
        wait_ms = self._gateway.load_wait_ms(connection.caller, key)
        read = self._port.spawn(self._read(connection, [key], _LEASE, wait_ms))
        either: list[asyncio.Future[Any]] = [read, interrupted]
        await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        return None if read.cancel() else read.result()[0]

    def _value(self, connection: Connection, key: str, result: Result) -> bytes | Error | None:
        counts = self._port.stats.protected_misses
        connection.last_lease = None
        if isinstance(result, GetResult) and result.lease is not None:
            # The loader may look again, as after taking a lock, and must not wait for itself.
            wait_ms = self._gateway.load_wait_ms(connection.caller, key)
            self._add_exemption(key, connection.id, wait_ms / 1_000)
            connection.last_lease = hash(key), monotonic() + wait_ms / 1_000
            counts["load"] += 1
            return None
        if refusal := self._refusal(key, result):
            counts["refused"] += 1
            return refusal
        if isinstance(result, GetResult) and result.outcome in (GetOutcome.HIT, GetOutcome.STALE):
            counts["fresh" if result.outcome is GetOutcome.HIT else "stale"] += 1
            return bytes(result.value)
        counts["unprotected"] += 1
        return None

    def _refusal(self, key: str, result: Result) -> Error | None:
        """Returns the error for a miss that gets no permit under a stated limit. A nil would start a load."""
        if not self._gateway.limits_loads(key):
            return None
        if isinstance(result, CacheServiceError):
            return error_reply(result)
        failure = result.load_failure if isinstance(result, GetResult) and result.is_queued else None
        if failure is None:
            return None
        return Error(f"ERR {format_key(key)} must not be loaded now: {failure.error} ({OriginBusy.reason})")

    def _is_exempt(self, key: str, client_id: int) -> bool:
        exempt, until = self._exempt.rows.get(key, (_ANY_CLIENT, 0.0))
        return exempt == client_id and monotonic() < until

    def _add_exemption(self, key: str, client_id: int, seconds: float) -> None:
        self._exempt.put(key, (client_id, monotonic() + seconds), key, EXEMPTION_BYTES + text_bytes(key))
        self._exempt.trim()


def _has_just_leased(connection: Connection, key: str) -> bool:
    key_hash, until = connection.last_lease or (0, 0.0)
    return key_hash == hash(key) and monotonic() < until


def _may_wait(result: Result) -> bool:
    """Most Redis callers hold a thread, and so do not join a queue that is backed up."""
    if not (isinstance(result, GetResult) and result.is_awaited):
        return False
    return result.load_failure is None or not result.load_failure.is_backed_up
