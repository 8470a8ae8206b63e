"""Direct reads: a SyncClient's only active thread reads on blocking sockets, without the event loop.

A round trip to the background thread takes longer than the read itself. It pays off only if the calls of
several threads are batched, and many programs have a single thread.
"""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any, Final

from cacheservice.client.batching.batch import ReadBatch, values_in
from cacheservice.client.batching.callers import SingleKeyCallers
from cacheservice.client.batching.hot_keys import KnownHotKeys
from cacheservice.client.client import Client
from cacheservice.client.cluster.channel import MAX_MESSAGE_BYTES
from cacheservice.client.cluster.dictionaries import ReceivedDictionaries
from cacheservice.client.cluster.placement import Placement
from cacheservice.otel import sdk
from cacheservice.rpc.channel import BlockingCall, CallFailed, Connector, node_connector
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.wire import EXCHANGE
from cacheservice.wire_format import tag, with_column

WARMUP_READS: Final = 10
"""Number of consecutive uncontended reads after which direct reads begin."""
TIMEOUT_FRACTION: Final = 0.1
"""Fraction of the client's timeout after which a direct read is retried through the async client."""
FALLBACK_SECONDS: Final = 1.0
"""How long all reads use the async client after an error or a ring change."""
IDLE_SECONDS: Final = 5.0
"""Idle time after which direct connections are closed, since no thread would reply to a node's ping."""
MAX_KEYS: Final = 1_000
"""Maximum number of keys that are read at once."""

_GET: Final[bytes] = tag(pb.ExchangeRequest.GET_FIELD_NUMBER)
_KEYS: Final[bytes] = tag(pb.GetColumns.KEYS_FIELD_NUMBER)
_parse: Final = pb.ExchangeResponse.FromString


def _without_keys(seconds: float, *, nearest: bool) -> bytes:
    """Returns a serialized read request to which keys can be appended. Its batch id is always 1."""
    request = pb.ExchangeRequest()
    ReadBatch([], SingleKeyCallers([]), (0.0, 0.0), nearest).fill(request, 1, max(1, round(seconds * 1_000)))
    return request.SerializeToString()


class DirectStream:
    """An Exchange stream with one batch of reads at a time. For `timeout` and errors, see BlockingCall."""

    def __init__(self, connector: Connector, address: str, timeout: float) -> None:
        self.call = BlockingCall(connector, address, EXCHANGE, timeout)
        self._dictionaries = ReceivedDictionaries()

    def receive(self) -> pb.ExchangeResponse:
        """Waits for the next response, and returns it with its values decompressed."""
        response = _parse(self.call.receive())
        while not response.batch_id:
            self._dictionaries.add(response.dictionary)
            response = _parse(self.call.receive())
        if response.get.compressed:
            self._dictionaries.decompress(response.get)
        return response


class DirectReader:
    """Reads from the owners of the keys, on a connection to each, which all threads share in turn.

    `client` must be used in `loop`, whose thread calls `close` at the end.
    """

    def __init__(self, client: Client[Any], loop: asyncio.AbstractEventLoop) -> None:
        self._client = client
        self._loop = loop
        nodes = client.nodes
        self._connector = node_connector(
            MAX_MESSAGE_BYTES,
            nodes.certificates,
            more_headers=lambda: nodes.cluster_header() + nodes.exchange_header(),
        )
        self._timeout = TIMEOUT_FRACTION * client.timeout
        self._hot = KnownHotKeys()
        self._lock = threading.Lock()
        self._calls: dict[str, DirectStream] = {}
        self._primary_request = _without_keys(self._timeout, nearest=False)
        self._nearest_request = _without_keys(self._timeout, nearest=True)
        self._reads = 0
        """Number of reads since the last contention or fallback."""
        self._fallback_until = 0.0
        self._last_at = 0.0
        self._is_watched = False
        """Whether a check for idle connections is scheduled."""
        self._is_closed = False
        """Whether direct reads are disabled for good."""

    def read(self, keys: list[str]) -> list[bytes | None] | None:
        """Returns each key's value, or None for a miss. Returns no list if the async client has to read."""
        if not self._lock.acquire(False):
            self._reads = 0
            return None
        try:
            return self._read(keys)
        except (OSError, CallFailed):
            self._fall_back()
            return None
        except BaseException:  # From a signal handler, while a response is on its way.
            self._fall_back()
            raise
        finally:
            if self._is_closed:
                self._close()
            self._lock.release()

    def _read(self, keys: list[str]) -> list[bytes | None] | None:
        self._reads += 1
        placement: Placement | None = self._client.placement
        if self._reads <= WARMUP_READS or placement is None or len(keys) > MAX_KEYS or self._is_closed:
            return None
        now = time.monotonic()
        if now < self._fallback_until:
            return None
        self._last_at = now
        rows_by_address: dict[str, list[int]] = {}
        for row, key in enumerate(keys):
            rows_by_address.setdefault(self._reader(key, placement), []).append(row)
        # Only hot keys go to replicas. Primaries ignore the read preference.
        request = self._nearest_request if self._hot.entries else self._primary_request
        # A signal handler that forks the process closes the connections at any point from here on.
        batches: list[tuple[DirectStream, str, list[int]]] = []
        for address, rows in rows_by_address.items():
            stream = self._stream(address)
            stream.call.send(with_column(request, _GET, b"", _KEYS, [keys[row].encode() for row in rows]))
            batches.append((stream, address, rows))
        values: list[bytes | None] = [None] * len(keys)
        has_same_ring = True
        for stream, address, rows in batches:
            response = stream.receive()
            columns = response.get
            found = values_in(columns)
            # A refusal has no rows, and a row with an error has no value.
            if len(found) != len(rows) or (not all(found) and response.errors):
                self._fall_back()
                return None
            if hot_ms := columns.hot_ms:
                for index in columns.hot[:]:
                    self._hot.record(keys[rows[index]], hot_ms, 1)
            for index, row in enumerate(rows):
                values[row] = found[index]
            has_same_ring &= response.ring_epoch == placement.epoch
            if stream.call.is_going_away:
                stream.call.close()
                self._calls.pop(address, None)
        if not has_same_ring:
            self._fall_back()
        return values

    def _reader(self, key: str, placement: Placement) -> str:
        """Returns the address of the key's primary; for a hot key, that of any of its owners."""
        if placement.is_one_node:
            return placement.addresses[0]
        if self._hot.entries and key in self._hot and (readers := placement.readers(key)):
            return readers[int(self._hot.owner_choice(key) * len(readers))]
        return placement.owners(key)[0]

    def _stream(self, address: str) -> DirectStream:
        stream = self._calls.get(address)
        if stream is None:
            if not self._is_watched:
                self._is_watched = True
                try:
                    self._loop.call_soon_threadsafe(self._check_idle)
                except RuntimeError:
                    raise ConnectionError("the client has been closed") from None
            stream = self._calls[address] = DirectStream(self._connector, address, self._timeout)
        return stream

    def _fall_back(self) -> None:
        """Closes the direct connections, and uses the async client for FALLBACK_SECONDS."""
        self._fallback_until = time.monotonic() + FALLBACK_SECONDS
        self._close()

    def _close(self) -> None:
        self._reads = 0
        for stream in self._calls.values():
            stream.call.close()
        self._calls.clear()

    def _check_idle(self) -> None:
        """Closes the direct connections if they are idle, or if telemetry has been enabled."""
        sdk.detect()
        if not self._lock.acquire(blocking=False):
            self._loop.call_later(IDLE_SECONDS, self._check_idle)
            return
        try:
            self._is_closed |= not self._client.allows_direct_reads
            if self._is_closed or time.monotonic() - self._last_at >= IDLE_SECONDS:
                self._close()
            self._is_watched = bool(self._calls)
            if self._is_watched:
                self._loop.call_later(IDLE_SECONDS, self._check_idle)
        finally:
            self._lock.release()

    def close(self) -> None:
        """Waits briefly for a read in flight, then closes the direct connections."""
        # A thread that is forking the process in a signal handler, amid a read, cannot end that first.
        is_locked = self._lock.acquire(timeout=2 * self._timeout)
        self._is_closed = True
        self._close()
        if is_locked:
            self._lock.release()
