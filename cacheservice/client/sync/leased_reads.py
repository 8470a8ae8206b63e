"""The first step of a blocking read-through call, which is the only one for a hit."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any

from cacheservice.client.batching.batch import LeasedRead, OperationBatch
from cacheservice.client.batching.operations import GetOrLease, RpcOperation
from cacheservice.client.batching.router import Router
from cacheservice.client.loading.circuit_breaker import CacheBreaker
from cacheservice.client.sync.session import Call, Session, call_of
from cacheservice.client.values.values import Values
from cacheservice.errors import CacheServiceError, UndecodableValue
from cacheservice.util.threads import try_start_thread
from cacheservice.v1 import cache_pb2 as pb


class LeasedReads:
    """Reads distinct keys with leases. Its owner must `hand_over` the leases, or `release` them."""

    def __init__(self, keys: list[str]) -> None:
        self._keys = keys
        is_one = len(keys) == 1
        self._call = call_of(GetOrLease(keys[0]), True) if is_one else Call(_start, (keys,), True)
        self.found: dict[str, LeasedRead] = {}
        """The results of `hits`. Keys are missing if the cache is down."""

    def hits(self, run: Callable[[Call], Any], circuit: CacheBreaker, values: Values[Any]) -> dict[str, Any]:
        """Reads the keys, and returns the values that need no load or wait; None for an absence."""
        hits: dict[str, Any] = {}
        if circuit.is_open:
            return hits
        began = monotonic()
        try:
            self.found = self._by_key(run(self._call))
        except BaseException as error:
            self.found = self._by_key(circuit.partial_result(began, error) or {})
        else:
            circuit.succeeded()
        for key, read in self.found.items():
            if read.is_servable and not read.token and (read.value is not None or values.allows_absence):
                try:  # noqa: SIM105
                    hits[key] = None if read.value is None else values.decode(key, read.value)
                except UndecodableValue:
                    pass  # ReadThrough counts it, and replaces it.
        return hits

    def hand_over(self) -> None:
        """Says that loads now answer for the leases."""
        self._call.session = None

    def release(self) -> None:
        """Releases the leases in the background, also those that are yet to arrive."""
        session = self._call.session
        if session is not None and (not self._call.future.is_done or self._leases()):
            release = partial(self._release, session)
            if not try_start_thread(release, "cacheservice lease release"):
                release()

    def _release(self, session: Session) -> None:
        with suppress(CacheServiceError):
            session.run(self._call)
            for key, token in self._leases().items():
                request = pb.ReleaseLeaseRequest(key=key, lease_token=token)
                release = call_of(RpcOperation(OperationBatch, key, request))
                session.run(release)
                release.future.result()

    def _leases(self) -> dict[str, bytes]:
        """Returns the tokens that the finished call has received, by key."""
        future = self._call.future
        error = future.exception()
        reads = self._by_key(error.found if isinstance(error, CacheServiceError) else future.result())
        return {key: read.token for key, read in reads.items() if read.token}

    def _by_key(self, found: Any) -> dict[str, LeasedRead]:
        return found if isinstance(found, dict) else {self._keys[0]: found}


def _start(router: Router, keys: list[str]) -> object:
    return router.start_leased_reads(keys).future
