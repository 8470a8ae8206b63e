"""Brings range tombstones to all members, even if the node that has made them is lost halfway.

Their coordinator repeats a *broadcast* to the members that have not confirmed it. Once all members of a term
have, it is *settled*, and the coordinator tells them so. Until then, each keeps a *receipt*. If the
coordinator is lost, they pass what they have receipts for to one member, the *relay*, which broadcasts it.

Nothing is kept for a node that is no member: it fetches what it has missed; see catch_up.py. Broadcasts and
receipts hold no range tombstones, only their serial numbers in this node's table.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import reduce
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.transport import BroadcastHeader, PeerUnreachable, Transport
from cacheservice.node.invalidation.older_nodes import OlderNodes
from cacheservice.node.tombstones.tombstones import Applied, RangeTombstone, RangeTombstones

TOMBSTONES_PER_REQUEST = 1_000
MAX_RECEIPTS = 16
"""Number of receipts for one sender, beyond which the latest are combined."""
MEMBER_SETTLES_MS = 30_000
OUTSIDER_SETTLES_MS = 1_000
"""Times after which a sender counts as lost. No term tells of the loss of one that is no member."""


class Span(NamedTuple):
    """The rows of the table whose serial numbers are above `after`, and not above `until`."""

    after: int
    until: int

    def including(self, other: Span | None) -> Span:
        return self if other is None else Span(min(self.after, other.after), max(self.until, other.until))


class _Receipt(NamedTuple):
    number: int
    span: Span
    received_at: int


@dataclass(slots=True, eq=False)
class Broadcast:
    """Range tombstones that this node must bring to all members."""

    number: int
    span: Span
    began_in: int
    confirmed: dict[str, int] = field(default_factory=dict)
    """The nodes that have them, each with its `MemberRecord.process`."""
    confirmed_in: int = 0
    """The latest term in which a member has confirmed. It may have members that this node does not know."""
    is_due: bool = False
    """Whether no node may become a primary again before it is settled."""

    def including(self, other: Broadcast) -> Broadcast:
        return Broadcast(
            min(self.number, other.number),
            self.span.including(other.span),
            min(self.began_in, other.began_in),
            dict(self.confirmed.items() & other.confirmed.items()),
            max(self.confirmed_in, other.confirmed_in),
            self.is_due or other.is_due,
        )


def by_seniority(current: Configuration) -> list[str]:
    """Returns the members, beginning with those that have missed the least. The first is the relay."""
    records, ranks = current.records, current.volatile.ranks
    return sorted(
        current.members, key=lambda each: (records[each].joined, each not in ranks, ranks.get(each), each)
    )


class RangeTombstoneSender:
    """Sends range tombstones that are already in this node's table. `run` must run in the background."""

    def __init__(
        self,
        table: RangeTombstones,
        clock: Clock,
        transport: Transport,
        peers: Peers,
        ownership: Ownership,
        agreement: Agreement,
        older: OlderNodes,
        on_gap: Callable[[], None],
    ) -> None:
        """Calls `on_gap` if a member will never get a range tombstone, so all entries must be compared."""
        self._older = older
        self._on_gap = on_gap
        self._table = table
        self._clock = clock
        self._transport = transport
        self._peers = peers
        self._ownership = ownership
        self._agreement = agreement
        self._next_number = 1
        self._awaited: list[Broadcast] = []
        """The broadcasts for which clients wait."""
        self._backlog: list[Broadcast] = []
        """The others that are not settled."""
        self._untold: dict[str, int] = {}
        """By node, the number of the last broadcast for which it may have a receipt."""
        self._receipts: dict[tuple[str, int], list[_Receipt]] = {}
        """By the sender's id and process, the oldest first."""
        self._for_relay: Span | None = None
        self._passed_on: tuple[Span, str, int] | None = None
        """What a relay has got, with its id and its `MemberRecord.joined`."""
        self._has_work = asyncio.Event()

    def processes(self) -> dict[str, int]:
        """Returns the other nodes that hold keys, each with its `MemberRecord.process`, or else 0."""
        records = self._ownership.configuration.records
        others = self._peers.view.active.union(records) - {self._peers.node_id}
        return {node_id: records[node_id].process if node_id in records else 0 for node_id in sorted(others)}

    @property
    def has_backlog(self) -> bool:
        """Whether members may lack range tombstones of earlier terms, or of lost nodes, that this one has."""
        return self._for_relay is not None or any(each.is_due for each in self._backlog)

    def settled_until(self) -> int:
        """Returns a serial number up to which all members have the rows of this node's table."""
        spans = [each.span for each in (*self._awaited, *self._backlog)]
        spans += [each.span for receipts in self._receipts.values() for each in receipts]
        return min((each.after for each in (*spans, self._for_relay) if each), default=self._table.added)

    def term_began(self, before: Configuration, *, is_unbroken: bool) -> None:
        current = self._ownership.configuration
        for sender in list(self._receipts):
            if not (is_unbroken and 0 < current.joined(*sender) <= before.term):
                self._give_up_on(sender)
        self._backlog = [each for each in self._backlog if not self._is_settled(each)]
        for broadcast in self._backlog:
            broadcast.is_due = True
        self._has_work.set()

    # The coordinator.

    @contextmanager
    def broadcast(self, after: int) -> Iterator[Broadcast]:
        """Begins to broadcast the rows after a serial number. `run` sends what `send_now` has left."""
        broadcast = self._begin(Span(after, self._table.added))
        self._awaited.append(broadcast)
        try:
            yield broadcast
        finally:
            self._awaited.remove(broadcast)
            if not self._is_settled(broadcast):
                self._backlog.append(broadcast)

    async def send_now(
        self, broadcast: Broadcast, node_ids: list[str], tombstones: list[RangeTombstone], timeout_ms: int
    ) -> dict[str, Applied]:
        """Sends a whole broadcast, and returns the response of each node that has applied it."""
        processes = self.processes()
        applied = await self._send(broadcast, node_ids, tombstones, timeout_ms)
        broadcast.confirmed |= {each: processes.get(each, 0) for each in applied}
        return applied

    def _begin(self, span: Span, *, is_due: bool = False) -> Broadcast:
        self._next_number += 1
        return Broadcast(self._next_number - 1, span, self._ownership.term, is_due=is_due)

    def _lacking(self, broadcast: Broadcast) -> list[str]:
        return [
            node_id
            for node_id, record in self._ownership.configuration.records.items()
            if record.joined and record.process != broadcast.confirmed.get(node_id)
            if node_id != self._peers.node_id
        ]

    def _is_settled(self, broadcast: Broadcast) -> bool:
        return broadcast.confirmed_in <= self._ownership.term and not self._lacking(broadcast)

    def _header(self, number: int = 0, began_in: int = 0) -> BroadcastHeader:
        unsettled = min((each.number for each in (*self._awaited, *self._backlog)), default=self._next_number)
        own = self._peers.node_id, self._agreement.process
        return BroadcastHeader(*own, self._ownership.term, unsettled, number, began_in)

    async def _send(
        self, broadcast: Broadcast, node_ids: list[str], tombstones: list[RangeTombstone], timeout_ms: int
    ) -> dict[str, Applied]:
        header = self._header(broadcast.number, broadcast.began_in)
        self._untold |= {each: max(broadcast.number, self._untold.get(each, 0)) for each in node_ids}
        applied = await self._request_all(node_ids, tombstones, timeout_ms, header)
        for node_id in applied.keys() & self._ownership.configuration.members:
            broadcast.confirmed_in = max(broadcast.confirmed_in, applied[node_id].term)
        return applied

    # The receiver.

    def received(self, header: BroadcastHeader, span: Span | None) -> None:
        """Takes note of a request, whose range tombstones are within `span`."""
        sender = header.node_id, header.process
        receipts = self._receipts.pop(sender, [])
        if header.term <= self._ownership.term:  # A later term may lack members of this one.
            receipts = [each for each in receipts if each.number >= header.settled_below]
        if span is not None:
            receipt = _Receipt(header.number, span, self._clock.now_ms())
            if len(receipts) == MAX_RECEIPTS:
                last = receipts.pop()
                receipt = last._replace(
                    number=max(last.number, header.number), span=span.including(last.span)
                )
            receipts.append(receipt)
        if receipts:
            self._receipts[sender] = receipts

    def relay(self, span: Span) -> None:
        """Has rows brought to all members that no other node may be sending."""
        if span.after < span.until:
            self._for_relay = span.including(self._for_relay)
            self._has_work.set()

    def give_up_on_outsiders(self, after_ms: int = 0) -> None:
        """Relays what is unsettled for that long and comes from no member, or for far too long."""
        current, now = self._ownership.configuration, self._clock.now_ms()
        for sender, receipts in list(self._receipts.items()):
            if now - receipts[0].received_at >= (MEMBER_SETTLES_MS if current.joined(*sender) else after_ms):
                self._give_up_on(sender)

    def _give_up_on(self, sender: tuple[str, int]) -> None:
        for receipt in self._receipts.pop(sender):
            self.relay(receipt.span)

    # The background.

    async def run(self, timeout_ms: int) -> None:
        while True:
            self._has_work.clear()
            self.give_up_on_outsiders(OUTSIDER_SETTLES_MS)
            had_backlog = self.has_backlog
            if self._for_relay is not None and self._ownership.joined:
                await self._pass_on(self._for_relay, timeout_ms)
            if self._backlog:
                await self._send_backlog(timeout_ms)
            if had_backlog and not self.has_backlog:
                self._agreement.reconsider()
            if self._untold:
                await self._tell_settled(timeout_ms)
            await self._has_work.wait()

    def on_heartbeat(self) -> None:
        """Has `run` attend to whatever is unsettled."""
        if self._receipts or self._for_relay or self._backlog or self._untold:
            self._has_work.set()

    async def _pass_on(self, span: Span, timeout_ms: int) -> None:
        """Sends rows to the relay. They stay this node's concern until that has settled them."""
        current = self._ownership.configuration
        relay, header = by_seniority(current)[0], self._header()._replace(is_for_relay=True)
        if relay == self._peers.node_id:
            self._backlog.append(self._begin(span, is_due=True))
            self._for_relay = None
            return
        passed = span, relay, current.records[relay].joined
        for page in self._pages(span) if passed != self._passed_on else ():
            if await self._request(relay, page, timeout_ms, header) is None:
                return
        self._passed_on = passed
        applied = await self._request(relay, [], timeout_ms, header)
        is_done = applied and applied.term == header.term and not applied.is_relaying
        if is_done and span == self._for_relay:
            self._for_relay = self._passed_on = None

    async def _send_backlog(self, timeout_ms: int) -> None:
        # What is not due stays apart, so that a stream of failures does not keep nodes from catching up.
        due = [each for each in self._backlog if each.is_due]
        others = [each for each in self._backlog if not each.is_due]
        self._backlog = [reduce(Broadcast.including, each) for each in (due, others) if each]
        for broadcast in list(self._backlog):
            processes, stays = self.processes(), self._ownership.configuration.is_in_target
            node_ids = [each for each in self._lacking(broadcast) if each not in self._peers.unreachable]
            for page in self._pages(broadcast.span):
                if not node_ids:
                    break
                applied = await self._send(broadcast, node_ids, page, timeout_ms)
                # A failing disk must not keep its node from leaving.
                node_ids = [each for each in applied if not (applied[each].disk_error and stays(each))]
            if node_ids and 0 < broadcast.span.after < self._table.dropped_until:
                self._on_gap()
            broadcast.confirmed |= {each: processes[each] for each in node_ids}
        self._backlog = [each for each in self._backlog if not self._is_settled(each)]

    async def _tell_settled(self, timeout_ms: int) -> None:
        """Ends the receipts for the last broadcasts. Each broadcast does that for those before it."""
        header, known = self._header(), self.processes()
        self._untold = {each: number for each, number in self._untold.items() if each in known}
        told = [each for each, number in self._untold.items() if number < header.settled_below]
        members = self._ownership.configuration.members - self._peers.unreachable.keys()
        applied = await self._request_all([each for each in told if each in members], [], timeout_ms, header)
        for node_id, each in applied.items():
            if each.term >= header.term and self._untold[node_id] < header.settled_below:
                del self._untold[node_id]

    def _pages(self, span: Span) -> Iterator[list[RangeTombstone]]:
        after = span.after
        while after < span.until:
            page, after = self._table.page(after, span.until, TOMBSTONES_PER_REQUEST)
            if page:
                yield page

    async def _request_all(
        self,
        node_ids: Sequence[str],
        tombstones: list[RangeTombstone],
        timeout_ms: int,
        header: BroadcastHeader,
    ) -> dict[str, Applied]:
        results = await asyncio.gather(
            *(self._request(each, tombstones, timeout_ms, header) for each in node_ids)
        )
        responses = zip(node_ids, results, strict=True)
        return {each: result for each, result in responses if result and not result.is_starting}

    async def _request(
        self, node_id: str, tombstones: list[RangeTombstone], timeout_ms: int, header: BroadcastHeader
    ) -> Applied | None:
        if node_id in self._older and all(each.number != header.number for each in self._awaited):
            count, tombstones = len(tombstones), self._older.sendable(tombstones)
            if len(tombstones) < count:
                self._on_gap()
        try:
            return await self._transport.invalidate(node_id, tombstones, header=header, timeout_ms=timeout_ms)
        except PeerUnreachable as failure:
            if tombstones:
                self._peers.failed(failure, timeout_ms)
            return None
