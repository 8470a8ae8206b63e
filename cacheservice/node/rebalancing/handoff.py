"""Brings the owners in the target ring up to date, while the present primaries keep serving.

Only a key's primary sends its entry. A node that may have missed writes drops every entry that differs from
the primary's. When all nodes are done, a new term makes the target ring the present one, and each node drops
the entries that it no longer owns.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass

from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Change
from cacheservice.node.rebalancing.plan import MAX_BATCH_KEYS, ByNode, add_entries, add_removals, drop_unowned
from cacheservice.node.rebalancing.refusals import Refusals
from cacheservice.node.rebalancing.transfer import TIMEOUT_MS, Transfer, prefetched
from cacheservice.node.shard.namespaces import Guarantee
from cacheservice.node.shard.shard import Shard
from cacheservice.node.tasks import resolve
from cacheservice.util.steps import Steps, chunks, keys_in

_log = logging.getLogger(__name__)

KEYS_PER_ROUND = 8_192
"""Maximum number of entries in a round of the handoff, after which it records its progress."""
BYTES_PER_ROUND = 2 << 20
QUARTERS = 4
"""Number of parts in which the entries are sent, so that those most likely to be read arrive first."""
HOT_QUARTERS = 2
"""Number of quarters, from the hottest, whose entries may evict colder ones from a full new owner."""
RETRY_SECONDS = 0.25
FULL_RETRY_SECONDS = 5
"""Pause after a new owner had no room for entries that must not be lost."""
PAUSE_SECONDS = 0.4
"""Pause before entries are sent, so that nodes that join or leave together cause one handoff."""


@dataclass(frozen=True, slots=True)
class _Pass:
    """One pass through the entries of a node."""

    begin: float
    end: float
    """`begin` and `end` select the entries to send by hotness: 0.0 to 0.25 is the hottest quarter."""
    if_room: bool
    """Whether the entries must not evict others."""


_HOT_PASS = _Pass(0.0, 1 / QUARTERS, if_room=False)
"""Compares the hottest quarter again: a new owner gets no reads yet, and may have evicted these first."""
_LAST_PASS = _Pass(0.0, 1.0, if_room=True)
"""Compares all entries, because some move from one quarter to another while the quarters are sent."""
_PASSES = (
    *(
        _Pass(part / QUARTERS, (part + 1) / QUARTERS, if_room=part >= HOT_QUARTERS)
        for part in range(QUARTERS)
    ),
    _HOT_PASS,
    _LAST_PASS,
)


class _Interrupted(Exception):
    """The term has ended. The work resumes at its last position, unless another handoff has begun."""


class _NoRoom(Exception):
    """The node that the argument names has refused entries that must not be lost."""


class Handoff:
    """Does this node's part of each handoff. `run` must run in the background all the time."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        ownership: Ownership,
        transfer: Transfer,
        refusals: Refusals,
        is_paused: Callable[[], bool],
        on_progress: Callable[[], None],
    ) -> None:
        """No entry is sent or dropped while `is_paused()`; call `wake` when that ends."""
        self.dropped_unowned = 0
        """Number of entries dropped because other nodes own them now."""
        self.refused = 0
        """Number of entries that no new owner accepted in the latest handoff, for lack of room."""
        self.verified = 0
        """The last `Configuration.handoff` in which this node has dropped its outdated entries."""
        self.completed = 0
        """The last `Configuration.handoff` in which this node has sent all its entries."""
        self.has_unowned = False
        """Whether this node may have entries of keys whose writes it no longer receives."""
        self._node_id = node_id
        self._shard = shard
        self._ownership = ownership
        self._transfer = transfer
        self._refusals = refusals
        self._is_paused = is_paused
        self._on_progress = on_progress
        self._passes_done = 0
        self._position = 0
        """The position in the store at which the current pass resumes."""
        self._compares_first = False
        """Whether to compare versions first: after an interrupted handoff, owners have many entries."""
        self._wake = asyncio.Event()
        self.wake = self._wake.set

    @property
    def handed_off(self) -> int:
        """Number of entries sent to other nodes, including restored copies."""
        return self._transfer.accepted

    def term_began(self, before: Configuration) -> None:
        current = self._ownership.configuration
        if current.handoff != before.handoff:
            if self.has_unowned:  # This node may own some of these keys again.
                self._ownership.stale_below = current.first_version
            self.has_unowned |= before.is_moving and before.target != current.target
            if before.is_stable and self._ownership.joined and not self._ownership.stale_below:
                self.verified = current.handoff  # This node has missed no write.
            is_interrupted = before.is_moving and self._passes_done + self._position > 0
            self._compares_first = is_interrupted or before.records.keys() == current.records.keys()
            self._passes_done = self._position = self.refused = 0
        else:  # Otherwise terms that are shorter than a round would resend the same entries for ever.
            self._compares_first = True
        if not current.is_moving and (before.is_moving or current.handoff != before.handoff):
            self.has_unowned, self.verified, self._position = True, current.handoff, 0
        self.wake()

    def left_behind(self) -> int:
        """Returns the number of entries that the current handoff has yet to compare with their new owners."""
        current = self._ownership.configuration
        if not current.is_moving or not self._ownership.joined or self.completed == current.handoff:
            return 0
        if self._passes_done != len(_PASSES) - 1:
            return len(self._shard.store)
        return sum(count for _, count in self._shard.store.counts(self._position))

    async def run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                await self._work(self._ownership.configuration)
            except _Interrupted:
                continue
            except _NoRoom as full:
                _log.warning(
                    "the handoff waits, because %s has no room for entries that would be lost: "
                    "add nodes, delete entries, or raise max_memory",
                    full,
                )
                with suppress(TimeoutError):
                    async with asyncio.timeout(FULL_RETRY_SECONDS):
                        await self._wake.wait()
                self.wake()
            except PeerUnreachable:
                await asyncio.sleep(RETRY_SECONDS)
                self.wake()

    async def _work(self, current: Configuration) -> None:
        # While a node lags, other nodes stand in as its keys' primaries, and would send only some of them.
        if not self._ownership.joined or current.is_lagging or self._is_paused():
            return
        if not current.is_moving:
            if self.has_unowned:
                await self._purge(current.term, verifies=False)
                self._on_progress()
            return
        if self.completed == current.handoff:
            return
        if self.verified != current.handoff:
            await self._purge(current.term, verifies=True)
            self.verified = current.handoff
            self._on_progress()
        if len(self._shard.store) and not self._passes_done + self._position:
            await asyncio.sleep(PAUSE_SECONDS)
        while self._passes_done < len(_PASSES):
            await self._send_all(current.term, _PASSES[self._passes_done])
            self._passes_done, self._position = self._passes_done + 1, 0
        await self._send_completions(current.term)
        await self._sync_disk()
        self._check(current.term)
        self.completed = current.handoff
        self._on_progress()

    async def _sync_disk(self) -> None:
        failure: str = await resolve(self._shard.disk.finish_handoff(TIMEOUT_MS))
        current = self._ownership.configuration
        stays = current.is_in_target(self._node_id)
        if failure and stays and len(current.records) > 1 and len(current.placements) > 1:
            raise PeerUnreachable(self._node_id, failure, maybe_executed=False)

    def _check(self, term: int) -> None:
        if term != self._ownership.term:
            raise _Interrupted

    async def _purge(self, term: int, *, verifies: bool) -> None:
        """Drops the entries of keys that this node does not hold; with `verifies`, outdated entries too."""
        async for position, found in Steps(
            self._shard.scheduler, "handoff", self._shard.store.walk(self._position)
        ):
            unverified: ByNode = {}
            async for keys in Steps(self._shard.scheduler, "handoff", keys_in(found)):
                self._check(term)
                self.dropped_unowned += drop_unowned(self._shard, self._ownership, keys, unverified)
            for primary, changes in unverified.items() if verifies else ():
                await self._discard(await self._transfer.differing(primary, changes, term), term)
            self._check(term)
            self._position = position
        self._check(term)
        self._position, self.has_unowned = 0, False

    async def _discard(self, differing: Sequence[Change], term: int) -> None:
        """Discards the entries, except those that a write has replaced since they were compared."""
        async for changes in Steps(self._shard.scheduler, "handoff", chunks(differing)):
            self._check(term)
            for change in changes:
                if self._shard.version(change.key) == change.version:
                    self._shard.discard(change.key)

    async def _send_all(self, term: int, pass_: _Pass) -> None:
        self._check(term)
        async with aclosing(prefetched(self._rounds(pass_))) as rounds:
            async for by_node, position in rounds:
                self._check(term)
                await self._send(term, by_node, pass_)
                self._check(term)
                self._position = position
        self._check(term)

    async def _send_completions(self, term: int) -> None:
        """Sends completion records to the new owners, also for keys that have no entry."""
        for keys in chunks(list(self._shard.completions.histories), MAX_BATCH_KEYS):
            by_node: dict[str, list[str]] = {}
            async for part in Steps(self._shard.scheduler, "handoff", chunks(keys)):
                self._check(term)
                for key in part:
                    holders = self._ownership.holders(key)
                    for target in holders.targets if holders.primary == self._node_id else ():
                        if target != self._node_id and target not in holders.in_sync:
                            by_node.setdefault(target, []).append(key)
            for node_id, wanted in by_node.items():
                self._check(term)
                self._ownership.drop_stale(wanted)
                await self._transfer.send_states(node_id, wanted, term)
        self._check(term)

    async def _rounds(self, pass_: _Pass) -> AsyncGenerator[tuple[ByNode, int]]:
        """Yields each round's changes by receiving node, and the store position that the round reaches."""
        shard, store, position = self._shard, self._shard.store, self._position
        average = sum(part.bytes for part in store.parts.values()) // (len(store) or 1)
        round_size = min(KEYS_PER_ROUND, 1 + BYTES_PER_ROUND // (average or 1))
        by_node: ByNode = {}
        segments = store.walk(position, pass_.begin, pass_.end)
        if pass_ is _LAST_PASS and len(self._ownership.configuration.placements) > 1:
            async for keys in Steps(self._shard.scheduler, "handoff", chunks(shard.tombstones.keys())):
                add_removals(shard, self._ownership, keys, by_node)
        async for position, found in Steps(self._shard.scheduler, "handoff", segments):
            async for keys in Steps(self._shard.scheduler, "handoff", keys_in(found)):
                add_entries(shard, self._ownership, keys, by_node)
            if sum(map(len, by_node.values())) >= round_size:
                yield by_node, position
                by_node = {}
        yield by_node, position

    async def _send(self, term: int, by_node: ByNode, pass_: _Pass) -> None:
        """Sends each node its changes. Raises PeerUnreachable if one is silent, _NoRoom if one is full."""
        has_entries = self._ownership.configuration.volatile.disks
        sends = []
        for node_id, changes in by_node.items():
            compares = self._passes_done >= QUARTERS or self._compares_first or node_id in has_entries
            send = self._transfer.send_missing if compares else self._transfer.send
            sends.append(send(node_id, changes, term, if_room=pass_.if_room))
        refusals: Counter[str] = Counter()
        for node_id, outcome in zip(
            by_node, await asyncio.gather(*sends, return_exceptions=True), strict=True
        ):
            if isinstance(outcome, BaseException):
                raise outcome
            for key in outcome if pass_ is _LAST_PASS else ():  # Until then, the other entries go first.
                self._refused(node_id, key)
            refusals.update(outcome)
        if pass_ is _LAST_PASS:
            self.refused += sum(
                count == len(self._ownership.holders(key).targets) for key, count in refusals.items()
            )

    def _refused(self, node_id: str, key: str) -> None:
        """Raises _NoRoom unless the handoff may end although the node lacks the key's entry."""
        if self._refusals.apply_to(key):
            if self._refusals.is_last_copy(node_id, key):
                raise _NoRoom(node_id)
            self._refusals.record(node_id, key)
        elif self._shard.namespaces.of(key).guarantee is not Guarantee.VOLATILE:
            raise _NoRoom(node_id)
