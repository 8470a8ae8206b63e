"""The fast path for plain reads of a thread that is the only caller: no coroutine, future or Batch.

It uses the Router's streams and its choice of nodes, and decides nothing: unless all responses are prompt
and free of errors, the call starts over on the general path, which a read may always do.
"""

from __future__ import annotations

from typing import Final

from cacheservice.client.batching.batch import ReadBatch, values_in
from cacheservice.client.batching.callers import SingleKeyCallers
from cacheservice.client.batching.hot_keys import KnownHotKeys
from cacheservice.client.batching.node_stream import NodeStream
from cacheservice.client.batching.router import CHECK_SECONDS, MAX_CHUNK, Router
from cacheservice.client.sync.reactor import Reactor
from cacheservice.v1 import cache_pb2 as pb

TIMEOUT_FRACTION: Final = 0.1
"""Fraction of the client's timeout after which a read starts over."""
FALLBACK_SECONDS: Final = 1.0
"""How long all reads take the general path after one had to start over."""


class InlineReader:
    """Reads for the leader of a session whose client has this `timeout`, in seconds."""

    def __init__(self, router: Router, hot: KnownHotKeys, reactor: Reactor, timeout: float) -> None:
        self._router = router
        self._hot = hot
        self._reactor = reactor
        self._seconds = timeout * TIMEOUT_FRACTION
        self._fallback_until = 0.0
        self._primary_request = self._without_keys(nearest=False)
        self._nearest_request = self._without_keys(nearest=True)

    def _without_keys(self, *, nearest: bool) -> bytes:
        request = pb.ExchangeRequest()
        batch = ReadBatch([], SingleKeyCallers([]), (0.0, 0.0), nearest)
        batch.fill(request, 0, max(1, round(self._seconds * 1_000)))
        return request.SerializeToString()

    def read(self, keys: list[str], inbox: object) -> dict[str, bytes] | None:
        """Returns the values of the keys that have one, or None if the general path has to read them.

        Calls of other threads that arrive in `inbox` meanwhile wait for at most about CHECK_SECONDS.
        """
        router, reactor = self._router, self._reactor
        if router.is_traced or len(keys) > MAX_CHUNK or reactor.polled_at < self._fallback_until:
            return None
        router.schedule_check()  # It notices an OpenTelemetry SDK.
        is_hot = self._hot.has_all(keys)
        by_stream: dict[NodeStream, list[str]] = {}
        for key in keys:
            by_stream.setdefault(router.hot_stream(key) if is_hot else router.stream(key), []).append(key)
        for stream, part in by_stream.items():
            if not stream.send_inline(self._nearest_request if is_hot else self._primary_request, part):
                return None
        began = reactor.polled_at
        found: dict[str, bytes] = {}
        for stream, part in by_stream.items():
            while stream.inline_id and reactor.polled_at - began < (
                CHECK_SECONDS if inbox else self._seconds
            ):
                reactor.turn(min(CHECK_SECONDS, self._seconds), None)
            if not self._collect(stream, part, found):
                self._fallback_until = reactor.polled_at + FALLBACK_SECONDS
                return None
        return found

    def _collect(self, stream: NodeStream, keys: list[str], found: dict[str, bytes]) -> bool:
        response, stream.inline_response, stream.inline_id = stream.inline_response, None, 0
        if response is None:
            return False
        self._router.check_ring(stream, response)
        columns = response.get
        values = values_in(columns)
        # A refusal has no rows, and a row with an error has no value.
        if len(values) != len(keys) or (not all(values) and response.errors):
            return False
        if (hot_ms := columns.hot_ms) and self._router.knows_ring:
            for row in columns.hot[:]:
                self._hot.record(keys[row], hot_ms, 1)
        for index, value in enumerate(values):
            if value is not None:
                found[keys[index]] = value
        return True
