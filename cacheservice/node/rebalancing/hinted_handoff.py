"""Brings a node up to date that has missed writes while it was excluded (hinted handoff)."""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial

from cacheservice.errors import NotReady
from cacheservice.node.changes import Change
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import timeout_for_size_ms
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.rebalancing.missed_keys import MissedKeys
from cacheservice.node.rebalancing.pending_hints import PendingHints
from cacheservice.node.rebalancing.plan import batches
from cacheservice.node.rebalancing.transfer import TIMEOUT_MS
from cacheservice.node.shard import merging
from cacheservice.node.shard.shard import Shard
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import chunks

_NOBODY: frozenset[str] = frozenset()
"""The recipients for missed keys: none, because these are not hints."""


class HintedHandoff:
    """Has the primary of each hinted key send its current state to all replicas.

    The state is an entry or its absence, so a successor that has expired or was evicted still replaces the
    value before it.
    """

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        scheduler: Scheduler,
        transport: Transport,
        ownership: Ownership,
        hints: PendingHints,
        missed: MissedKeys,
        replicate: Callable[[Sequence[Change], int], Awaitable[Sequence[object]]],
    ) -> None:
        """`replicate` sends changes to their replicas within a timeout. Each success is an int."""
        self._node_id = node_id
        self._shard = shard
        self._scheduler = scheduler
        self._transport = transport
        self._ownership = ownership
        self._hints = hints
        self._missed = missed
        self._send = replicate

    async def deliver(self) -> None:
        """Delivers the hints of the nodes that are not excluded, and the missed keys, until the term ends.

        The nodes take turns, so that one with few hints does not wait for another's. What fails is kept.
        """
        term, current = self._ownership.term, self._ownership.configuration
        missed, excluded = self._missed, current.lagging - current.members
        # A replica stores a message in one step, so it must be small.
        turns: dict[frozenset[str], Iterator[list[str]]] = {}
        failed: set[frozenset[str]] = set()
        while term == self._ownership.term:
            due = [each for each in self._hints.by_recipients if not (each <= excluded or each in failed)]
            has_missed = bool(missed.undelivered) and not (missed.is_paused or _NOBODY in failed)
            if not (due or has_missed):
                return
            for recipients in due:
                if not (keys := next(turns.get(recipients, iter(())), None)):
                    turns[recipients] = chunks(self._hints.by_recipients.get(recipients, ()))
                elif not await self._deliver(keys, partial(self._hints.has, recipients), recipients, term):
                    failed.add(recipients)
            if has_missed:
                keys = missed.undelivered
                if await self._deliver(keys, missed.is_due, _NOBODY, term):
                    missed.delivered(keys)
                else:
                    failed.add(_NOBODY)

    async def _deliver(
        self, keys: list[str], is_due: Callable[[str], bool], recipients: frozenset[str], term: int
    ) -> bool:
        """Delivers the keys that are due, and removes their hints. Returns False if some have to wait."""
        ownership = self._ownership
        while keys:
            await self._scheduler.pause("repair")
            if not ownership.is_serving() or term != ownership.term:
                return False
            if not (keys := list(filter(is_due, keys))):
                break
            primary = ownership.holders(keys[0]).primary
            own = [key for key in keys if ownership.holders(key).primary == primary]
            sending = (
                self._replicate(own, recipients)
                if primary == self._node_id
                else self._pass(primary, own, recipients)
            )
            if not (done := set(await sending)):
                return False
            keys = [key for key in keys if key not in done]
        return True

    async def _replicate(self, keys: list[str], recipients: frozenset[str]) -> list[str]:
        """Sends the states of as many keys as fit into a message. Returns these keys; none if it fails."""
        self._ownership.drop_stale(keys)
        batch, size = next(batches(map(partial(merging.full_state_of, self._shard), keys)))
        sent, hints = keys[: len(batch)], self._hints
        hints.remove(recipients, sent)
        acks = await self._send(batch, timeout_for_size_ms(TIMEOUT_MS, size))
        failed = (key for key, ack in zip(sent, acks, strict=True) if not isinstance(ack, int))
        # Those are hinted again, unless a replica has refused them for lack of room.
        return [] if any(hints.has(hints.concerned(key), key) for key in failed) else sent

    async def _pass(self, primary: str, keys: list[str], recipients: frozenset[str]) -> list[str]:
        """Passes the keys to their primary. Returns them; none if that fails, or the term has ended."""
        term = self._ownership.term
        if not primary:  # Unless that is merely excluded, a full comparison follows when they have one again.
            keys = [key for key in keys if not self._ownership.holders(key).excluded]
        else:
            try:
                await self._transport.pass_hints(primary, keys, term=term, timeout_ms=TIMEOUT_MS)
            except PeerUnreachable:
                return []
        if term != self._ownership.term:
            return []  # This node may have written the keys itself.
        self._hints.remove(recipients, keys)
        return keys

    def take_over(self, keys: Iterable[str]) -> None:
        """Adds another node's hints to this node's.

        Raises NotReady without a read lease, because this node may already have reported that it has none.
        """
        if not self._ownership.is_serving():
            raise NotReady("the cluster's configuration is changing")
        for key in keys:
            self._hints.add(key)
