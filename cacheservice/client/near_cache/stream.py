"""A near cache's stream to one node: it asks for leases and copies, and applies the grants and recalls."""

import asyncio
import os
import socket
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from math import inf
from typing import Any, Final, NamedTuple

from cacheservice.client.keys.tenants import has_prefix
from cacheservice.client.near_cache.copies import ABSENT, NO_LEASE, Copies, Copy, Lease, wall_time
from cacheservice.client.near_cache.popularity import ReadCounts
from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.limits import MAX_COMBINED
from cacheservice.v1.cache_pb2 import GET_OUTCOME_HIT, GET_OUTCOME_MISS
from cacheservice.wire.flat import RPC_BY_REQUEST

DRIFT: Final = 0.02
"""The share of a lease that is given up, because the node's clock may run faster."""
RENEW_AFTER: Final = 0.6
"""The share of a lease after which a hit renews it."""
PAUSE_SECONDS: Final = 0.1
"""Time without requests after the node has refused a lease."""
REPORT_SECONDS: Final = 1.0
MAX_UNREPORTED: Final = 10 * MAX_COMBINED
"""Number of keys whose hits wait for a report. Those of further keys are not reported."""
PAYING_READS: Final = 3
"""Number of reads from which a copy has saved more messages than its recall costs."""


class Wanted(NamedTuple):
    """A read that a copy could serve."""

    key: str
    may_load: bool = False
    name: bytes = b""
    request: Any = None
    """For a collection, the `name_of_read` and the request."""


class _Request:
    def __init__(self) -> None:
        self.reads: dict[tuple[str, bytes], Wanted] = {}
        self.overtaken: set[str] = set()
        """The keys that this client has written meanwhile."""
        self.asked_at = self.wall_asked_at = 0.0
        self.applied: asyncio.Future[None] = asyncio.get_running_loop().create_future()


class StreamLease(Lease):
    def __init__(self, stream: HoldStream) -> None:
        super().__init__()
        self.stream = stream

    def renew_soon(self) -> None:
        with suppress(RuntimeError):  # The event loop is closed.
            self.stream.loop.call_soon_threadsafe(self.stream.request, [])

    def count(self, key: str, reads: int, is_missing: bool) -> None:
        self.stream.count(key, reads, is_missing)

    def extend(self, request: _Request, milliseconds: int) -> None:
        if seconds := milliseconds * (1 - DRIFT) / 1_000:
            self.terms = request.asked_at, request.asked_at + seconds, request.wall_asked_at + seconds
            self.renew_at = request.asked_at + seconds * RENEW_AFTER


class HoldStream:
    """It does no I/O, and lives in an event loop. Other threads may call `is_ready` and `overtake`.

    It keeps a copy that is not exact only if its key has one of the `prefixes`.
    """

    def __init__(self, address: str, copies: Copies, counts: ReadCounts, prefixes: tuple[str, ...]) -> None:
        self.address = address
        self.loop = asyncio.get_running_loop()
        self._copies = copies
        self._counts = counts
        self._prefixes = prefixes
        self._send: Callable[[bytes], None] | None = None
        self._exact, self._inexact = StreamLease(self), StreamLease(self)
        self._paused_until = 0.0
        self._next: _Request | None = None
        """The request that leaves at the end of this turn of the event loop."""
        self._in_flight: deque[_Request] = deque()
        self._waits_since = inf
        self._last_id = 0
        self._unreported: Counter[tuple[str, bool]] = Counter()
        self._reporter: asyncio.TimerHandle | None = None

    def opened(self, send: Callable[[bytes], None]) -> None:
        self._send = send
        self._write(pb.HoldRequest(holder=f"{socket.gethostname()}/{os.getpid()}"))

    def is_ready(self, patience: float) -> bool:
        """Whether a request is likely to get its response within that many seconds."""
        now = self._copies.now()
        return self._send is not None and now >= self._paused_until and now < self._waits_since + patience

    def overtake(self, key: str) -> None:
        """Keeps the requests in flight from bringing a copy of the key."""
        for request in self._in_flight.copy():
            request.overtaken.add(key)

    def request(self, reads: list[Wanted]) -> set[asyncio.Future[None]]:
        """Asks for the leases, and for copies for the reads. Returns the futures of the responses."""
        if self._send is None:
            return set()
        if not reads:
            return {(self._in_flight[-1] if self._in_flight else self._next_request()).applied}
        awaited = set()
        for read in reads:
            name = read.key, read.name
            request = next((each for each in self._in_flight if name in each.reads), None)
            if request is None:
                request = self._next_request()
                if len(request.reads) == MAX_COMBINED:
                    break
                request.reads[name] = read
            awaited.add(request.applied)
        return awaited

    def _next_request(self) -> _Request:
        if self._next is None:
            self._next = _Request()
            self.loop.call_soon(self._flush, self._next)
        return self._next

    def _flush(self, request: _Request) -> None:
        if request is not self._next:
            return
        self._next, self._last_id = None, self._last_id + 1
        message = pb.HoldRequest(request_id=self._last_id)
        for read in request.reads.values():
            _fill(message.reads.add(), read)
        request.asked_at, request.wall_asked_at = self._copies.now(), wall_time()
        self._waits_since = min(self._waits_since, request.asked_at)
        self._in_flight.append(request)
        self._write(message)

    def receive(self, message: bytes) -> None:
        response = pb.HoldResponse.FromString(message)
        if response.HasField("recall"):
            self._recall(response.recall)
        if not response.request_id:
            return
        request = self._in_flight[0]
        for read, copy in zip(request.reads.values(), response.copies, strict=False):
            self._keep(request, read, copy)
        self._in_flight.popleft()
        self._waits_since = self._in_flight[0].asked_at if self._in_flight else inf
        self._inexact.extend(request, response.lease_ms)
        self._exact.extend(request, response.exact_lease_ms)
        if not (response.lease_ms and response.exact_lease_ms):
            self._paused_until = self._copies.now() + PAUSE_SECONDS
        self._reporter = self._reporter or self.loop.call_later(REPORT_SECONDS, self._report)
        request.applied.set_result(None)

    def _recall(self, recall: pb.Recall) -> None:
        if recall.ends_leases:
            self._exact.end()
            self._inexact.end()
        if recall.all:
            self._copies.remove_all((self._exact, self._inexact))
        for key in recall.keys:
            copy = self._copies.remove(key)
            if copy is not None and 1 + copy.reads < PAYING_READS:
                for name in (b"", *(copy.responses or ())):
                    self._counts.back_off(key, name)
        self._write(pb.HoldRequest(confirmed=recall.number))

    def _keep(self, request: _Request, read: Wanted, granted: pb.Copy) -> None:
        key, copies = read.key, self._copies
        if not (granted.HasField("result") and (granted.exact or has_prefix(key, self._prefixes))):
            self._counts.back_off(key, read.name)
            return
        self._counts.restart(key, read.name)
        lease = self._exact if granted.exact else self._inexact
        until = request.asked_at + granted.keep_ms * (1 - DRIFT) / 1_000 if granted.keep_ms else inf
        copy = copies.find(key)
        if copy is None or copy.lease is not lease or copy.until <= copies.now() or not read.name:
            copy = Copy(key, lease, 0.0)
            if not read.name:
                found = granted.result.get
                copy.set_value(found.value if found.outcome == GET_OUTCOME_HIT else ABSENT)
                copy.is_missing = found.outcome == GET_OUTCOME_MISS
            copies.add(copy)
        else:
            until = copy.until = min(until, copy.until)
        if read.name and copies.find(key) is copy:
            response = getattr(granted.result.collection, RPC_BY_REQUEST[type(read.request)].field)
            copy.is_missing |= copy.value is None and not response.size
            copies.add_response(copy, read.name, response.SerializeToString())
        copy.uncounted -= 1  # The node has counted the read that waits for this copy.
        # A writer in another thread first notes its key, and then voids the copy. One of the two is seen.
        if key in request.overtaken:
            copy.lease = NO_LEASE
        copy.until = until

    def count(self, key: str, reads: int, is_missing: bool) -> None:
        if len(self._unreported) < MAX_UNREPORTED or (key, is_missing) in self._unreported:
            self._unreported[key, is_missing] += reads

    def _report(self) -> None:
        """Reports hits, and goes on for as long as there may be more."""
        message, now = self._uses(), self._copies.now()
        if message.uses:
            self._write(message)
        may_have_more = self._unreported or any(now < each.terms[1] for each in (self._exact, self._inexact))
        self._reporter = self.loop.call_later(REPORT_SECONDS, self._report) if may_have_more else None

    def _uses(self) -> pb.HoldRequest:
        self._copies.count_uses()
        message = pb.HoldRequest()
        for key, is_missing in list(islice(self._unreported, MAX_COMBINED)):
            reads = min(self._unreported.pop((key, is_missing)), 2**32 - 1)
            message.uses.add(key=key, reads=reads, missing=is_missing)
        return message

    def release(self) -> None:
        """Drops all copies, and tells the node so, because the client closes."""
        message, send = self._uses(), self._send
        self.ended()
        if send is not None:
            message.release = True
            send(message.SerializeToString())

    def ended(self) -> None:
        self._send = None
        self._exact.end()
        self._inexact.end()
        self._copies.remove_all((self._exact, self._inexact))
        if self._reporter is not None:
            self._reporter.cancel()
        for request in filter(None, (*self._in_flight, self._next)):
            request.applied.set_result(None)
        self._in_flight.clear()
        self._next = None

    def _write(self, message: pb.HoldRequest) -> None:
        if self._send is not None:
            self._send(message.SerializeToString())


def _fill(message: pb.KeyOperation, read: Wanted) -> None:
    if read.name:
        getattr(message.collection, RPC_BY_REQUEST[type(read.request)].field).CopyFrom(read.request)
        return
    message.get.key = read.key
    if read.may_load:
        message.get.lease.SetInParent()
