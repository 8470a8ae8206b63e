"""Brings another node up to date on a large collection: sends the deltas that it missed, or a copy in parts.

The node stages the parts, and an ordinary change then makes them an entry. Meanwhile it is told that the key
is absent, so that writes need not wait. Writes do wait if the node is in sync, and either has an older
revision, or the key is journaled, strict or never evicted.

Parts have 128 KiB, and travel at `handoff_rate`. Each also has the deltas for the rows that were sent before,
so a copy ends however often the collection is written. Staged parts count towards the receiver's memory
limit.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto

from cacheservice.errors import format_key
from cacheservice.node.changes import ABSENCE, Change
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import timeout_for_size_ms
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.collections.large import Delta, Summary, encode_deltas
from cacheservice.node.collections.parts import CopyProgress
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.rebalancing.colder import colder_below
from cacheservice.node.rebalancing.pacer import Pacer
from cacheservice.node.rebalancing.refusals import Refusals
from cacheservice.node.shard import large, merging
from cacheservice.node.shard.shard import Shard
from cacheservice.util.futures import shield_quietly

_log = logging.getLogger(__name__)

PART_BYTES = 128 * 1024
TIMEOUT_MS = 2_000
ATTEMPTS = 4
RETRY_SECONDS = 0.25
FULL_RETRY_SECONDS = 5
"""Pause after a node had no room for a collection."""
COPIES_AT_ONCE = 4


class _State(Enum):
    ASKING = auto()
    SENDING = auto()
    REFUSED = auto()
    INSTALLING = auto()


class _Copy:
    """One collection on its way to one node."""

    def __init__(self, node_id: str, key: str, term: int, *, if_room: bool) -> None:
        self.node_id = node_id
        self.key = key
        self.term = term
        self.if_room = if_room
        self.colder_below = 0
        self.state = _State.ASKING
        self.base = 0
        """A revision that the node has, if the next change must bring all deltas since then."""
        self.has_older = False
        """Whether the node has stored a revision of the collection."""
        self.is_missed = False
        """Whether the node has missed a write, so that the key's state must follow the parts."""
        self.waiters: list[Callable[[], None]] = []
        self.outcome: asyncio.Future[int | PeerUnreachable | None] = (
            asyncio.get_running_loop().create_future()
        )
        """The result of the first attempt: a revision that the node has, None for no room, or a failure."""


class LargeCopies:
    """Runs at most one copy for each node and key, for replication, handoff and reconciliation alike."""

    def __init__(
        self,
        shard: Shard,
        namespaces: Namespaces,
        max_response_bytes: int,
        transport: Transport,
        ownership: Ownership,
        pacer: Pacer,
        refusals: Refusals,
        add_hint: Callable[[str], None],
        replicate: Callable[[Sequence[Change], int], Awaitable[object]],
    ) -> None:
        self.lacking: dict[tuple[str, str], _Copy] = {}
        """The latest running copy, by node and key."""
        self.completed = 0
        """Number of collections that were sent in parts."""
        self.staged_parts = 0
        self._replicate = replicate
        self._shard = shard
        self._namespaces = namespaces
        self.max_response_bytes = max_response_bytes
        self._transport = transport
        self._ownership = ownership
        self._pacer = pacer
        self._refusals = refusals
        self._add_hint = add_hint
        self._copies: dict[_Copy, asyncio.Task[None]] = {}
        self._turns = asyncio.Semaphore(COPIES_AT_ONCE)

    @property
    def tasks(self) -> list[asyncio.Task[None]]:
        """The running copies, which must be cancelled when the node stops."""
        return list(self._copies.values())

    def hint_recipients(self) -> set[str]:
        """Returns the nodes that must not count as in sync yet, because they have missed such a key."""
        return {
            copy.node_id
            for copy in self._copies
            if copy.is_missed
            and (copy.state is not _State.REFUSED or self._ownership.is_strict(copy.key))
            and copy.node_id not in self._ownership.holders(copy.key).in_sync
        }

    async def prepare(self, node_id: str, change: Change, *, if_room: bool) -> Change | None:
        """Sends the node what it lacks of a large collection, and returns the change that completes it.

        Returns None if it has no room. Raises PeerUnreachable.
        """
        base = await shield_quietly(self._copy(node_id, change.key, if_room=if_room).outcome)
        if isinstance(base, PeerUnreachable):
            raise base
        return None if base is None else self._rebased(change, base, self.max_response_bytes // 2)

    def is_refused(self, node_id: str, key: str) -> bool:
        """Whether a write must fail, because a node that needs the key's collection has no room for it."""
        copy = self.lacking.get((node_id, key))
        return copy is not None and copy.state is _State.REFUSED and not self._may_lack(copy)

    def catch_up(self, node_id: str, key: str, resend: Callable[[], None]) -> None:
        """Handles a replica that lacks the base of a write. Calls `resend` later, once that may succeed."""
        if large.stored(self._shard, key) is None:
            asyncio.get_running_loop().call_soon(resend)
            return
        copy = self._copy(node_id, key, if_room=False)
        copy.is_missed = True
        copy.waiters.append(resend)
        if self._may_lack(copy):
            self._wake(copy)

    def adapt(self, node_id: str, changes: Sequence[Change]) -> list[Change]:
        """Returns the changes for a node that lacks large collections: with more deltas, or as absences."""
        adapted, room = list(changes), self.max_response_bytes // 2
        for row, change in enumerate(changes):
            lack = self.lacking.get((node_id, change.key))
            packed = None if lack is None else change.packed
            if lack is None or packed is None or not summary_start(packed):
                continue
            if base := lack.base:
                if change.group is None:  # A group fails as a whole until all of its keys have a base.
                    lack.base = 0
                adapted[row] = self._rebased(change, base, room)
                room -= adapted[row].size
            elif self._may_lack(lack):
                lack.is_missed = True
                adapted[row] = change.with_entry(None)
                adapted[row].kind = ABSENCE
        return adapted

    def _rebased(self, change: Change, base: int, max_bytes: int) -> Change:
        """Returns the change with all deltas since `base`, if the backlog has them and they fit."""
        packed = change.packed or b""
        summary = Summary(packed, summary_start(packed))
        deltas = self._since([base], summary.revision, max_bytes)
        return change if deltas is None else change.with_entry(summary.with_deltas(deltas))

    def _may_lack(self, copy: _Copy) -> bool:
        """Whether writes are acknowledged without the node, as if it had evicted the collection."""
        if copy.state in (_State.ASKING, _State.INSTALLING):
            return False
        if copy.state is _State.REFUSED and self._refusals.apply_to(copy.key):
            return self._refusals.may_lack(copy.node_id, copy.key, has_older=copy.has_older)
        policy, holders = self._namespaces.of(copy.key), self._ownership.holders(copy.key)
        return (
            (policy.guarantee is Guarantee.VOLATILE and policy.evicts and not copy.has_older)
            or (policy.guarantee is not Guarantee.STRICT and copy.state is _State.REFUSED)
            or copy.node_id not in holders.in_line
        )

    def _since(self, bases: list[int], revision: int, max_bytes: int) -> list[Delta] | None:
        deltas = self._shard.backlog.since(bases, revision)
        return None if deltas is None or sum(each.size for each in deltas) > max_bytes else deltas

    def _copy(self, node_id: str, key: str, *, if_room: bool) -> _Copy:
        copy = earlier = self.lacking.get((node_id, key))
        may_evict_now = copy is not None and self._is_refusal_obsolete(copy, if_room=if_room)
        if copy is None or copy.state is _State.INSTALLING or may_evict_now:
            copy = self.lacking[node_id, key] = _Copy(node_id, key, self._ownership.term, if_room=if_room)
            copy.base = 0 if earlier is None else earlier.base
            self._copies[copy] = asyncio.create_task(self._run(copy))
        return copy

    def _is_refusal_obsolete(self, copy: _Copy, *, if_room: bool) -> bool:
        """Whether a node without free room may make some now. In a new term, it may be the next primary."""
        # The copy of a strict key keeps trying by itself.
        is_new_term = copy.term != self._ownership.term and not self._ownership.is_strict(copy.key)
        return copy.state is _State.REFUSED and copy.if_room and (is_new_term or not if_room)

    def _wake(self, copy: _Copy) -> None:
        for resend in copy.waiters:
            asyncio.get_running_loop().call_soon(resend)
        copy.waiters = []

    async def _run(self, copy: _Copy) -> None:
        name, is_settled = (copy.node_id, copy.key), False
        try:
            base = await self._attempt(copy)
            while base is None and self._ownership.is_strict(copy.key) and self._is_replica(copy):
                base = await self._attempt(copy)
            is_settled = base is None and not self._ownership.is_strict(copy.key)
            if base is not None and copy.is_missed and self._is_replica(copy):
                copy.state, copy.base = _State.INSTALLING, base
                self._ownership.drop_stale((copy.key,))
                sent = self._replicate([merging.full_state_of(self._shard, copy.key)], TIMEOUT_MS)
                self._wake(copy)
                await sent  # It leaves a hint if it fails.
                is_settled = True
        except PeerUnreachable as failure:
            if not copy.outcome.done():
                copy.outcome.set_result(failure)
        finally:
            if self.lacking.get(name) is copy:
                del self.lacking[name]
            del self._copies[copy]
            if copy.is_missed and not is_settled:
                self._add_hint(copy.key)
        self._wake(copy)

    def _is_replica(self, copy: _Copy) -> bool:
        ownership = self._ownership
        return ownership.is_primary(copy.key) and copy.node_id in ownership.holders(copy.key).replicas

    async def _attempt(self, copy: _Copy) -> int | None:
        """Returns a recent revision that the node has. Returns None, after a pause, if it has no room."""
        base = await self._send(copy)
        if not copy.outcome.done():
            copy.outcome.set_result(base)
        if base is None:
            if copy.state is not _State.REFUSED and not copy.if_room:
                _log.warning("%s has no room for a copy of %s", copy.node_id, format_key(copy.key))
            copy.state = _State.REFUSED
            if self._refusals.apply_to(copy.key):
                self._refusals.record(copy.node_id, copy.key)
            self._wake(copy)
            await asyncio.sleep(FULL_RETRY_SECONDS)
        return base

    async def _send(self, copy: _Copy) -> int | None:
        shard, max_bytes = self._shard, self.max_response_bytes // 2
        staged, stored = await self._call(copy, b"", 0) or (0, 0)
        held, copy.has_older = [each for each in (staged, stored) if each], stored > 0
        current = large.stored(shard, copy.key)
        if current is None:
            return 0
        if (missed := self._since(held, current.revision, max_bytes // 2)) is not None:
            return missed[0].base if missed else current.revision
        if copy.state is _State.ASKING:
            copy.state, copy.base = _State.SENDING, 0
            self._wake(copy)
        progress = CopyProgress()
        async with self._turns:
            copy.colder_below = colder_below(shard, copy.key) if copy.if_room else 0
            while not progress.is_complete:
                if (current := large.stored(shard, copy.key)) is None:
                    return 0
                since = (
                    self._since([progress.revision], current.revision, max_bytes) if progress.staged else []
                )
                if since is None:
                    progress, since = CopyProgress(), []
                part = progress.next_part(current, since, min(PART_BYTES, max_bytes // 2))
                revisions = await self._call(copy, encode_deltas(part), current.memory)
                if revisions is None:
                    return None
                if revisions[0] != progress.staged:
                    progress = CopyProgress()
                self.staged_parts += 1
                await self._pacer.sent(part[-1].size)  # Slowing the writes' deltas would only add more.
        self.completed += 1
        return progress.revision

    async def _call(self, copy: _Copy, part: bytes, size: int, attempts: int = ATTEMPTS) -> list[int] | None:
        timeout_ms = timeout_for_size_ms(TIMEOUT_MS, len(part))
        try:
            return await self._transport.stage(
                copy.node_id,
                copy.key,
                part,
                size=size,
                if_room=copy.if_room,
                timeout_ms=timeout_ms,
                colder_below=copy.colder_below,
            )
        except PeerUnreachable:
            if attempts == 1 or copy.node_id not in self._ownership.configuration.members:
                raise
        self._wake(copy)  # A write that is sent again finds out whether the node is down.
        await asyncio.sleep(RETRY_SECONDS)
        return await self._call(copy, part, size, attempts - 1)
