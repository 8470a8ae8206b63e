"""Copies every write to the replicas before it is acknowledged."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeAlias

from cacheservice.clock import Clock
from cacheservice.node.cluster.peers import NOWHERE, Peers, RequestBudget
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.deferred import CALL_WAITS, REPLICAS
from cacheservice.node.operations import Change, bytes_in
from cacheservice.node.replication.hints import Hints
from cacheservice.node.shard.shard import Shard


@dataclass(slots=True, init=False)
class CopyCounts:
    """State of the copies of one change.

    `count` replicas hold it or something later, those in `missed` did not answer, and `latest` is the highest
    version found.
    """

    count: int
    missed: tuple[str, ...]
    latest: int

    def __init__(self, count: int = 0, missed: tuple[str, ...] = (), latest: int = 0) -> None:
        self.count = count
        self.missed = missed
        self.latest = latest


class Replicator:
    """Sends changes to replicas, in one request per replica, and counts the copies.

    A replica that does not answer in time, or is avoided, does not fail the write: it gets a hint, and
    receives the write later (hinted handoff). Changes that have a patch are sent as such first, and as a
    whole to replicas that lack the version before.
    """

    def __init__(self, transport: Transport, peers: Peers) -> None:
        self.failures = 0
        self.hints = Hints()
        self.has_news = asyncio.Event()
        """Set when there are hints that can be sent at once."""
        self._transport = transport
        self._peers = peers

    def replicate(
        self,
        changes: Sequence[Change],
        targets: Sequence[Sequence[str]],
        timeout_ms: int,
        unreachable: Collection[str] = (),
        *,
        hints: bool = True,
    ) -> asyncio.Future[list[CopyCounts]]:
        """Sends each change to its targets; done when all have answered, after at most `timeout_ms`.

        Targets in `unreachable` are not tried. Without `hints`, missed changes are not remembered. The
        changes are already applied here, so replication continues even if nobody waits for it any more.
        """
        by_node: dict[str, list[int]] = {}
        for position, node_ids in enumerate(targets):
            for node_id in node_ids:
                by_node.setdefault(node_id, []).append(position)
        sending = _Sending(changes, timeout_ms, hints)
        for node_id, positions in by_node.items():
            if node_id in unreachable or self._peers.is_avoided(node_id):
                self._missed(sending, node_id, positions)
                continue
            some = changes if len(positions) == len(changes) else [changes[row] for row in positions]
            self._send(sending, node_id, positions, [change.brief or change for change in some])
        if not sending.left:
            sending.done.set_result(sending.copies)
        elif sending.waits is not None:
            sending.waits.begin(REPLICAS)
        return sending.done

    def tell_later(self, node_ids: Sequence[str], key: str) -> None:
        """Adds hints for the key that are sent soon."""
        for node_id in node_ids:
            self.hints.add(node_id, key)
        self.has_news.set()

    def _send(self, sending: _Sending, node_id: str, positions: list[int], changes: Sequence[Change]) -> None:
        sending.left += 1
        asked = self._transport.replicate(node_id, changes, timeout_ms=sending.timeout_ms)
        answer = asked if isinstance(asked, asyncio.Future) else asyncio.create_task(asked)
        answer.add_done_callback(partial(self._answered, sending, node_id, positions, changes))

    def _answered(
        self,
        sending: _Sending,
        node_id: str,
        positions: list[int],
        changes: Sequence[Change],
        answer: asyncio.Future[list[int]],
    ) -> None:
        error = asyncio.CancelledError() if answer.cancelled() else answer.exception()
        versions = answer.result() if error is None else []
        if len(versions) == len(positions):
            self._peers.answered(node_id)
            self._confirmed(sending, node_id, positions, changes, versions)
        else:
            if isinstance(error, PeerUnreachable):
                self._peers.failed(error, sending.timeout_ms)
            elif error is not None and not sending.done.done():
                sending.done.set_exception(error)
            self._missed(sending, node_id, positions)
        sending.left -= 1
        if sending.left:
            return
        if sending.waits is not None:
            sending.waits.end(REPLICAS)
        if not sending.done.done():
            sending.done.set_result(sending.copies)

    def _missed(self, sending: _Sending, node_id: str, positions: list[int]) -> None:
        for position in positions:
            sending.copies[position].missed += (node_id,)
            if sending.hints:
                self.failures += 1
                self.hints.add(node_id, sending.changes[position].key)

    def _confirmed(
        self,
        sending: _Sending,
        node_id: str,
        positions: list[int],
        changes: Sequence[Change],
        versions: list[int],
    ) -> None:
        unpatched: list[int] = []
        for position, change, version in zip(positions, changes, versions, strict=True):
            made = sending.copies[position]
            if version >= change.version:
                made.count += 1
                made.latest = max(made.latest, version)
            elif change.patch is not None:
                unpatched.append(position)
            else:
                self.failures += 1
        if unpatched:
            self._send(sending, node_id, unpatched, [sending.changes[position] for position in unpatched])


class _Sending:
    """A replication in progress: the changes, and what is known of their copies."""

    def __init__(self, changes: Sequence[Change], timeout_ms: int, hints: bool) -> None:
        self.changes = changes
        self.timeout_ms = timeout_ms
        self.hints = hints
        self.left = 0
        """Number of replicas that have not answered yet."""
        self.copies = [CopyCounts() for _ in changes]
        self.waits = CALL_WAITS.get()
        """Those of the call that made the changes."""
        self.done: asyncio.Future[list[CopyCounts]] = asyncio.get_running_loop().create_future()


Written: TypeAlias = list[tuple[int, int]]
"""For each change, its final version, and how many replicas hold it or something later."""


class Sent:
    """Changes that are being sent to `targets`."""

    def __init__(
        self,
        call: RequestBudget,
        changes: Sequence[Change],
        targets: list[list[str]],
        unreachable: frozenset[str],
        fills: Collection[str],
    ) -> None:
        self.call = call
        self.changes = changes
        self.targets = targets
        self.unreachable = unreachable
        self.fills = fills
        self.written: asyncio.Future[Written] = asyncio.get_running_loop().create_future()


Mend = Callable[[Sent, list[CopyCounts]], Coroutine[Any, Any, Written]]


class ReplicatedWrites:
    """Replicates changes within `timeout_ms`; calls `mend` if a replica fails or has a later version."""

    def __init__(
        self,
        node_id: str,
        timeout_ms: int,
        shard: Shard,
        clock: Clock,
        peers: Peers,
        replicator: Replicator,
        mend: Mend,
    ) -> None:
        self._node_id = node_id
        self._timeout_ms = timeout_ms
        self._namespaces = shard.namespaces
        self._any_async = shard.namespaces.any_async
        self._clock = clock
        self._peers = peers
        self._replicator = replicator
        self._mend = mend
        self._mending: set[asyncio.Task[Written]] = set()

    def within(self, changes: Sequence[Change], timeout_ms: int) -> asyncio.Future[Written]:
        """Like `make`, for a request that starts now and has `timeout_ms`."""
        return self.make(RequestBudget(self._clock, self._clock.now_ms() + timeout_ms, 0), changes)

    def make(
        self,
        call: RequestBudget,
        changes: Sequence[Change],
        unreachable: frozenset[str] = NOWHERE,
        waited_for: Collection[str] = (),
        fills: Collection[str] = (),
    ) -> asyncio.Future[Written]:
        """Replicates the changes, except to nodes in `unreachable`.

        For namespaces with asynchronous replication it does not wait for the copies, unless the key is in
        `waited_for`. `fills` are keys whose values were loaded; see `Owner.mend`.
        """
        targets = self._targets([change.key for change in changes], waited_for)
        sent = Sent(call, changes, targets, unreachable, fills)
        timeout_ms = call.attempt_ms(self._timeout_ms, bytes_in(changes))
        copied = self._replicator.replicate(changes, targets, timeout_ms, unreachable)
        copied.add_done_callback(partial(self._copied, sent))
        return sent.written

    def _copied(self, sent: Sent, copied: asyncio.Future[list[CopyCounts]]) -> None:
        error = copied.exception()
        if error is not None:
            _fail(sent.written, error)
            return
        copies = copied.result()
        written: Written = []
        for change, made in zip(sent.changes, copies, strict=True):
            if made.missed or made.latest > change.version:
                mending = asyncio.create_task(self._mend(sent, copies))
                self._mending.add(mending)
                mending.add_done_callback(partial(self._mended, sent))
                return
            written.append((change.version, made.count))
        if not sent.written.done():
            sent.written.set_result(written)

    def _mended(self, sent: Sent, mending: asyncio.Task[Written]) -> None:
        self._mending.discard(mending)
        if mending.cancelled():
            sent.written.cancel()
        elif (error := mending.exception()) is not None:
            _fail(sent.written, error)
        elif not sent.written.done():
            sent.written.set_result(mending.result())

    def _targets(self, keys: Sequence[str], waited_for: Collection[str]) -> list[list[str]]:
        """Returns the other holders of each key; none if it is replicated asynchronously, by hints."""
        targets = self._peers.view.other_holders(keys, self._node_id)
        if self._any_async:
            for position, key in enumerate(keys):
                if key not in waited_for and self._namespaces.of(key).is_async:
                    self._replicator.tell_later(targets[position], key)
                    targets[position] = []
        return targets


def _fail(written: asyncio.Future[Written], error: BaseException) -> None:
    if not written.done():
        written.set_exception(error)
