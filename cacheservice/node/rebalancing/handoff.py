"""Hands entries over to their new owners after a ring change, while the cluster keeps serving.

Each holder of an entry compares its version with that of each new owner. It sends its own if it is newer, and
fetches the other if that is newer. If there are several holders, the first of the former owners starts, so
that most entries are sent once; at the end, each holder makes sure that every owner has all that it holds
itself. After that, and once no node is joining or leaving, a node drops the entries that it does not own.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.operations import Change
from cacheservice.node.rebalancing.ownership import Warmup
from cacheservice.node.rebalancing.plan import END, ByNode, HandoffProgress, NewOwners
from cacheservice.node.rebalancing.transfer import Transfer, prefetched
from cacheservice.node.shard.shard import Shard

KEYS_PER_STEP = 512
KEYS_PER_ROUND = 8_192
"""Maximum number of entries in a round of the handoff, after which it waits for all responses.

It then checks whether the ring has changed, and records its progress.
"""
BYTES_PER_ROUND = 16 << 20
QUARTERS = 4
"""Number of parts in which the entries are sent, the hottest part first.

So the entries that are most likely to be read arrive first.
"""
HOT_QUARTERS = 2
"""Number of quarters, from the hottest, whose entries may evict colder ones from a full new owner."""
TIMEOUT_MS = 2_000
RETRY_SECONDS = 0.5
PAUSE_SECONDS = 0.4
"""Pause between a change of the ring and the handoff."""
DROP_PAUSE_SECONDS = 1.0
"""Pause between two searches through all keys for entries that do not belong on this node."""


@dataclass(frozen=True, slots=True)
class _Pass:
    """One pass through the entries of a node."""

    begin: float
    end: float
    """`begin` and `end` select the entries to send by hotness: 0.0 to 0.25 is the hottest quarter."""
    as_first: bool
    """Whether to send only those entries that this node should send before other holders do."""
    if_room: bool
    """Whether the entries must not evict others."""


_PASSES = (
    *(
        _Pass(part / QUARTERS, (part + 1) / QUARTERS, as_first=True, if_room=part >= HOT_QUARTERS)
        for part in range(QUARTERS)
    ),
    _Pass(0.0, 1.0, as_first=False, if_room=True),
)


class Handoff:
    """Hands entries over after each change of the ring.

    `run` must run in the background all the time; `view_changed` must be called after every change of the
    view.
    """

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        transport: Transport,
        warmup: Warmup,
        transfer: Transfer,
        send_fences: Callable[[str], Awaitable[bool]],
    ) -> None:
        """`send_fences` sends a node the invalidations that it lacks, and returns whether it responded."""
        self._send_fences = send_fences
        self.dropped_unowned = 0
        """Number of entries dropped because other nodes own them now, and have them."""
        self.refused = 0
        """Number of entries that none of their owners accepted in the current handoff, for lack of room."""
        self.is_paused = False
        """Whether nothing may be handed over yet, because this node's entries may be out of date."""
        self.on_complete: Callable[[], None] = lambda: None
        """Called whenever the current owners have everything that this node holds."""
        self._node_id = node_id
        self._shard = shard
        self._transport = transport
        self._warmup = warmup
        self._transfer = transfer
        self._view: ClusterView | None = None
        self._completed_view: ClusterView | None = None
        """The last view for which the handoff was completed."""
        self._progress = HandoffProgress()
        self._new_owners: NewOwners | None = None
        """The receivers computed for the last pass; the next pass can often reuse their cache."""
        self._passes_done = 0
        self._has_begun = False
        self._compares_first = False
        """Whether to compare versions first: after an interrupted handoff, owners have many entries."""
        self._notified: set[str] = set()
        self._may_have_unowned = True
        self._has_just_searched = False
        """Whether the next search for unowned entries has to wait for DROP_PAUSE_SECONDS."""
        self._starts_over = False
        self._wake = asyncio.Event()
        self._complete = asyncio.Event()

    @property
    def handed_off(self) -> int:
        """Number of entries and tombstones sent to other nodes, including copies of hot entries."""
        return self._transfer.accepted

    @property
    def is_complete(self) -> bool:
        """Whether the current owners have all entries of this node, and have been notified of that."""
        return self._complete.is_set()

    @property
    def is_in_sync(self) -> bool:
        """Whether the handoff is complete, and no owner lacks a change whose hint was dropped."""
        return self.is_complete and not self._starts_over

    def view_changed(self, view: ClusterView) -> None:
        before, self._view = self._view, view
        if before is None and not len(self._shard.store):
            self._progress.advance(0, END, view)
        if before is None or not before.has_same_placement(view):
            self._compares_first = self._has_begun
            self._passes_done = 0
            self.refused = 0
            self._notified.clear()
            self._may_have_unowned = True
            self._complete.clear()
        self._wake.set()

    def unowned_entry_stored(self) -> None:
        """Schedules a cleanup. Must be called when this node has stored an entry that it does not own."""
        self._may_have_unowned = True
        self._wake.set()

    def start_over(self) -> None:
        """Schedules a full comparison with the other owners, for example because a hint was dropped."""
        self._starts_over = True
        self._wake.set()

    def has_settled(self) -> None:
        self._wake.set()

    async def completed(self) -> None:
        """Waits until the handoff for the current view is complete."""
        await self._complete.wait()

    async def send_to_successor(self) -> None:
        """Sends everything to the process that has taken over this node's id, and so owns the same keys.

        Raises PeerUnreachable if it does not respond.
        """
        self._complete.clear()
        self._progress = HandoffProgress()
        self.refused = 0
        await self._transfer.anti_entropy(self._node_id, self._shard.removals(), pulls=False)
        begin = 0
        for position, found in self._shard.store.walk():
            changes = self._shard.changes_in(found)
            self.refused += len(await self._transfer.anti_entropy(self._node_id, changes, pulls=False))
            if self._view is not None:
                self._progress.advance(begin, position, self._view)
                begin = position
        self._complete.set()

    def is_spare(self, key: str) -> bool:
        """Whether the primary of the key is another node, which has received the entry from here."""
        view, before = self._view, self._completed_view
        if view is None or before is None or not view.ring.members:
            return False
        [primary] = view.ring.owners(key, 1)
        return (
            primary != self._node_id
            and before.membership_generations.get(primary) == view.membership_generations.get(primary)
            and primary in before.owners(key)
        )

    def left_behind(self) -> int:
        """Returns the number of entries that are not handed over yet, or that no node can take."""
        if self._view is not None and not self._view.ring.members:
            return len(self._shard.store)
        if self._view is None or self.is_complete:
            return 0
        remaining = self._progress.remaining(self._view)
        return sum(
            count
            for start, end, _ in remaining
            for position, count in self._shard.store.counts(start)
            if position <= end
        )

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            await self._debounce()
            try:
                await self._work()
            except PeerUnreachable:
                # Gossip will detect the failure of that node; completed parts stay completed.
                await asyncio.sleep(RETRY_SECONDS)
                self._wake.set()

    async def _debounce(self) -> None:
        """Waits for further changes of the ring, to handle nodes that join or leave together at once."""
        view = self._view if len(self._shard.store) else None
        while view is not None and self._passes_done == 0 and self._progress.remaining(view):
            await asyncio.sleep(PAUSE_SECONDS)
            if self._is_current(view):
                return
            view = self._view

    async def _work(self) -> None:
        view = self._view
        if view is None or self.is_paused:
            return
        if self._starts_over:
            self._starts_over = False
            self._progress = HandoffProgress()
            self._passes_done = 0
            self.refused = 0
        while self._passes_done < len(_PASSES):
            if not await self._sweep(view, _PASSES[self._passes_done]):
                self._wake.set()
                return
            self._passes_done += 1
        for node_id in (member.node_id for member in view.ring.members):
            if node_id != self._node_id and node_id not in self._notified:
                if not await self._send_fences(node_id):
                    raise PeerUnreachable(node_id, "did not accept the invalidations", maybe_executed=True)
                await self._transport.handed_over(
                    node_id, view.ring.epoch, view.absences[node_id], timeout_ms=TIMEOUT_MS
                )
                if not self._is_current(view):
                    return
                self._notified.add(node_id)
        self._has_begun = False
        self._completed_view = view
        self._complete.set()
        self.on_complete()
        if self._may_have_unowned and not self._has_just_searched and self._may_drop_unowned(view):
            self._may_have_unowned = False
            self._has_just_searched = True
            is_done = False
            try:
                is_done = await self._drop_unowned(view)
            finally:
                self._may_have_unowned |= not is_done
                # A timer instead of a sleep, so that a ring change is handled without delay.
                asyncio.get_running_loop().call_later(DROP_PAUSE_SECONDS, self._allow_search)

    def _allow_search(self) -> None:
        self._has_just_searched = False
        self._wake.set()

    def _is_current(self, view: ClusterView) -> bool:
        return self._view is not None and self._view.has_same_placement(view)

    def _may_drop_unowned(self, view: ClusterView) -> bool:
        is_stable = view.before is None and not view.suspects
        return is_stable and self._warmup.is_complete and self._node_id in view.membership_generations

    async def _sweep(self, view: ClusterView, pass_: _Pass) -> bool:
        """Runs one pass over the ranges not yet handed over; returns False if the view changes meanwhile."""
        for start, end, before in self._progress.remaining(view):
            self._has_begun = True
            if pass_.as_first and before is None:
                # If it is not known who has the entries, they are compared in the last pass.
                continue
            if self._new_owners is None or not self._new_owners.is_for(view, before, as_first=pass_.as_first):
                self._new_owners = NewOwners(self._node_id, view, before, as_first=pass_.as_first)
            new_owners = self._new_owners
            compares_first = self._compares_first or new_owners.leaves
            begin = start
            async with aclosing(prefetched(self._batches(new_owners, pass_, start, end))) as batches:
                async for by_node, position in batches:
                    await self._hand_over(by_node, pass_, compares_first=compares_first)
                    if not self._is_current(view):
                        return False
                    if pass_ is _PASSES[-1]:
                        self._progress.advance(begin, position, view)
                    begin = position
        return True

    async def _batches(
        self, new_owners: NewOwners, pass_: _Pass, start: int, end: int
    ) -> AsyncGenerator[tuple[ByNode, int]]:
        """Yields each round's changes by receiving node, and the store position that the round reaches."""
        by_node: ByNode = {}
        if pass_ is _PASSES[-1]:
            await self._assign(new_owners, self._shard.removals(), by_node)
        round_size = self._round_size()
        for position, found in self._shard.store.walk(start, pass_.begin, pass_.end):
            await self._assign(new_owners, self._shard.changes_in(found), by_node)
            if position >= end:
                break
            if sum(map(len, by_node.values())) >= round_size:
                yield by_node, position
                by_node = {}
        yield by_node, end

    def _round_size(self) -> int:
        """Returns how many entries to hand over per round, given their average size."""
        store = self._shard.store
        average = sum(part.bytes for part in store.parts.values()) // (len(store) or 1)
        return min(KEYS_PER_ROUND, BYTES_PER_ROUND // (average or 1))

    async def _assign(self, new_owners: NewOwners, changes: Sequence[Change], by_node: ByNode) -> None:
        """Adds the changes to the lists of the nodes to which this pass sends them."""
        for batch in _slices(changes):
            new_owners.sort(batch, by_node)
            await asyncio.sleep(0)

    async def _hand_over(self, by_node: ByNode, pass_: _Pass, *, compares_first: bool) -> None:
        """Sends each node its changes; with `compares_first`, only the changes that it lacks.

        Raises PeerUnreachable if a node does not respond, but only in the last pass, which must be complete.
        """
        if pass_ is _PASSES[-1]:
            sends = [self._transfer.anti_entropy(*item) for item in by_node.items()]
        elif compares_first:
            sends = [
                self._transfer.anti_entropy(node_id, batch, pulls=False, if_room=pass_.if_room)
                for node_id, batch in by_node.items()
            ]
        else:
            sends = [
                self._transfer.send(node_id, batch, if_room=pass_.if_room)
                for node_id, batch in by_node.items()
            ]
        refusals: Counter[str] = Counter()
        for outcome in await asyncio.gather(*sends, return_exceptions=True):
            if not isinstance(outcome, BaseException):
                refusals.update(outcome)
            elif pass_ is _PASSES[-1] or not isinstance(outcome, PeerUnreachable):
                raise outcome
        if refusals and pass_ is _PASSES[-1]:
            asked = Counter(change.key for batch in by_node.values() for change in batch)
            self.refused += sum(asked[key] == count for key, count in refusals.items())

    async def _drop_unowned(self, view: ClusterView) -> bool:
        """Drops entries that other nodes own, once they have them; returns False if the view has changed."""
        new_owners = NewOwners(self._node_id, view, None)
        for _, found in self._shard.store.walk():
            for batch in _slices(self._shard.changes_in(found)):
                by_node: ByNode = {}
                unowned = [change for change in batch if self._node_id not in view.owners(change.key)]
                new_owners.sort(unowned, by_node)
                await asyncio.gather(
                    *(self._transfer.anti_entropy(*item, pulls=False) for item in by_node.items())
                )
                if not self._is_current(view) or self._view is None or self._view.before is not None:
                    return False
                self.dropped_unowned += sum(
                    self._shard.drop_unowned(change.key, change.version) for change in unowned
                )
                await asyncio.sleep(0)
        return True


def _slices(changes: Sequence[Change]) -> Iterator[Sequence[Change]]:
    """Yields the changes in slices, so that other tasks can run in between."""
    for start in range(0, len(changes), KEYS_PER_STEP):
        yield changes[start : start + KEYS_PER_STEP]
