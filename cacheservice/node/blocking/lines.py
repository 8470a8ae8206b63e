"""Keeps the order in which waiters get the elements of the keys whose primary this node is."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from cacheservice.clock import Clock
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.transport import PeerUnreachable, Ticket
from cacheservice.node.collections.encoding import count_in
from cacheservice.node.operations import Transaction
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tombstones.tombstones import RangeTombstone
from cacheservice.node.transactions.keyspace import Keyspace

SESSION_MS = 3_000
"""Time after which a node loses its places, unless it renews its session."""

Spawn = Callable[[Coroutine[Any, Any, None]], object]
Wake = Callable[[str, int, Sequence[int]], Awaitable[bool]]
"""`Transport.wake`, also for this node."""


class _WaiterSession:
    """The places of one node's waiters."""

    def __init__(self, node_id: str, number: int) -> None:
        self.node_id = node_id
        self.number = number
        self.places: dict[int, _Place] = {}
        self.renewed_at = 0
        self.calls: list[int] = []
        """The numbers of the tickets that are to be woken."""
        self.has_calls = asyncio.Event()


class _Place:
    __slots__ = ("is_called", "session", "since", "ticket")

    def __init__(self, session: _WaiterSession, ticket: Ticket, since: int) -> None:
        self.session = session
        self.ticket = ticket
        self.since = since
        self.is_called = False
        """Whether the waiter was told to pop. It then leaves the line, or sends its ticket again."""


class _Line:
    __slots__ = ("advised", "places")

    def __init__(self) -> None:
        self.places: OrderedDict[_Place, None] = OrderedDict()
        """The longest waiting first."""
        self.advised: dict[_Place, None] = {}
        """The called places whose clients pop by themselves (`Ticket.is_advisory`), until the key changes."""


class Lines:
    """Keeps a line for each key with waiters, and listens to the change feed only while there is one.

    While a key has an element, the first in its line is called, and the next when that one has left. A
    newcomer need not wait for this if there is also an element for everyone ahead of it.

    Lines are not replicated. A node whose session is lost sends its tickets again, with their ages.
    """

    def __init__(self, shard: Shard, clock: Clock, ownership: Ownership, wake: Wake, spawn: Spawn) -> None:
        self._shard = shard
        self._clock = clock
        self._ownership = ownership
        self._wake = wake
        self._spawn = spawn
        self._sessions: dict[str, _WaiterSession] = {}
        self._lines: dict[str, _Line] = {}
        self._changed: dict[str, None] = {}
        """The keys to examine in the next turn of the event loop, when their transaction is complete."""
        self._spent: list[_Place] = []

    def enqueue(
        self, node_id: str, number: int, tickets: Sequence[Ticket], left: Sequence[int], *, is_new: bool
    ) -> list[int] | None:
        """Updates a node's tickets, and returns those whose turn it is; see `Transport.enqueue`."""
        session = self._sessions.get(node_id)
        if not is_new and (session is None or session.number != number):
            return None
        ownership = self._ownership
        ownership.has_clients |= bool(tickets)
        may_serve = ownership.may_serve([each.key for each in tickets]) and ownership.refusal() is None
        if session is not None and (is_new or not may_serve):
            self._end(session)
        if not may_serve:
            return None
        if session is None or is_new:
            session = self._sessions[node_id] = _WaiterSession(node_id, number)
            self._spawn(self._send_calls(session))
        session.renewed_at = self._clock.now_ms()
        for gone in left:
            if gone in session.places:
                self._remove(session.places[gone])
        self._add(session, tickets)
        stored = {key: self._stored(key) for key in dict.fromkeys(each.key for each in tickets)}
        return [
            each.number for each in tickets if self._admit(session.places[each.number], *stored[each.key])
        ]

    def term_began(self) -> None:
        """Ends the sessions with a key that has moved, so that their nodes notice."""
        moved = [line for key, line in self._lines.items() if not self._ownership.is_primary(key)]
        for session in dict.fromkeys(place.session for line in moved for place in line.places):
            self._end(session)

    def key_changed(self, key: str, version: int) -> None:  # noqa: ARG002
        line = self._lines.get(key)
        if line is not None:
            self._spent += line.advised
            line.advised.clear()
            self._examine_soon(key)

    def invalidated(self, tombstone: RangeTombstone) -> None:
        """Does nothing, because no element is added."""

    def _add(self, session: _WaiterSession, tickets: Sequence[Ticket]) -> None:
        unsorted: dict[_Line, None] = {}
        for ticket in tickets:
            if ticket.number in session.places:
                continue
            if not self._lines:
                self._shard.changes.listeners.append(self)
            line = self._lines.get(ticket.key) or self._lines.setdefault(ticket.key, _Line())
            place = _Place(session, ticket, session.renewed_at - ticket.waited_ms)
            if line.places and place.since < next(reversed(line.places)).since:
                unsorted[line] = None
            session.places[ticket.number], line.places[place] = place, None
        for line in unsorted:
            line.places = OrderedDict.fromkeys(sorted(line.places, key=lambda each: each.since))

    def _admit(self, place: _Place, kind: str, size: int) -> bool:
        """Calls a place whose ticket has just arrived, if its pop would return an element or an error."""
        places = self._lines[place.ticket.key].places
        place.is_called = False
        if kind and (kind != place.ticket.kind or size >= len(places) or place in islice(places, size)):
            self._call(place)
        elif kind:
            self._examine_soon(place.ticket.key)  # Those ahead may wait for another kind.
        return place.is_called

    def _call(self, place: _Place) -> None:
        place.is_called = True
        if place.ticket.is_advisory:
            self._lines[place.ticket.key].advised[place] = None

    def _remove(self, place: _Place) -> None:
        key = place.ticket.key
        line = self._lines[key]
        del place.session.places[place.ticket.number], line.places[place]
        line.advised.pop(place, None)
        if line.places:
            self._examine_soon(key)
            return
        del self._lines[key]
        if not self._lines:
            self._shard.changes.listeners.remove(self)

    def _end(self, session: _WaiterSession) -> None:
        if self._sessions.get(session.node_id) is session:
            del self._sessions[session.node_id]
            session.has_calls.set()
            for place in list(session.places.values()):
                self._remove(place)

    def _examine_soon(self, key: str) -> None:
        if not self._changed:
            asyncio.get_running_loop().call_soon(self._examine)
        self._changed[key] = None

    def _examine(self) -> None:
        spent, self._spent = self._spent, []
        for place in spent:
            if place.session.places.get(place.ticket.number) is place:
                self._remove(place)
        keys, self._changed = self._changed, {}
        for key in keys:
            kind, size = self._stored(key) if key in self._lines else ("", 0)
            places = self._lines[key].places if size else ()
            first = next((each for each in places if each.ticket.kind == kind), None)
            if first is not None and not first.is_called:
                self._call(first)
                first.session.calls.append(first.ticket.number)
                first.session.has_calls.set()

    def _stored(self, key: str) -> tuple[str, int]:
        """Returns the key's kind, and its number of elements if a pop could take them. Counts as no read."""
        keyspace = Keyspace(self._shard, self._clock, Transaction({}, {key: None}, lambda _: [], None))
        kind = keyspace.kind(key)
        if kind not in ("list", "sorted_set"):
            return kind, 0
        stored = keyspace.collection(key)
        return kind, count_in(stored.packed, stored.start)

    async def _send_calls(self, session: _WaiterSession) -> None:
        """Wakes the session's waiters. Ends it if its node fails, so that the next in line gets the turn."""
        with suppress(PeerUnreachable):
            while self._sessions.get(session.node_id) is session:
                left_ms = session.renewed_at + SESSION_MS - self._clock.now_ms()
                calls, session.calls = session.calls, []
                if left_ms <= 0 or (calls and not await self._wake(session.node_id, session.number, calls)):
                    break
                with suppress(TimeoutError):
                    async with asyncio.timeout(left_ms / 1_000):
                        await session.has_calls.wait()
                session.has_calls.clear()
        self._end(session)
