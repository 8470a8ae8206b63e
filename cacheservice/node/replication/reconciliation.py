"""Merges the sides of a partition: the loser offers its writes to the winner's primaries.

For default keys, as in tests/model/merge.pml:

- A plain write or a deletion removes an older value, and anything that may derive from one. Ages are
  compared, not versions, so clocks need not agree.
- An edit counts only if the winner still has the version that it began with.
- The edits of keys that transactions have linked count together or not at all, so a move is kept or undone.
- A missing entry stays missing, unless the winner can rule out a later write: a majority by `WrittenKeys`, a
  minority by its own list. The latter also gets the entries of which it had no copy.

For a journaled key, the more recent write wins. A deleted, expired or evicted entry is offered as a negative
entry.

The cases for a default key:

    the loser has               the winner has                          result
    written or deleted          an older value                          the loser's
    written or deleted          a later plain write                     the winner's (*)
    written or deleted          a later edit                            a miss
    only edited                 the version that the edits began with   the loser's
    only edited                 another version                         the winner's
    written, or begun anew      no entry, and no write since            the loser's
    anything else               no entry                                a miss

(*) A miss if the winner lost a node over ten minutes ago.

Linked keys are offered in one message. Unless the result for each is the loser's, and they are within 10,000
keys and `max_message_bytes`, only their plain writes and deletions count. RENAME across hash tags is a plain
write of the new key, and an edit of the old one. The entries that a winning minority gets also replace the
counters and locks that it has begun anew.

A node that was given up offers its entries in the same way, whether it has served meanwhile or not.
They count if the others have not written the keys since; see returning/given_up.py.

The side with the most recent majority wins, unless all its nodes have crashed. Of two minorities, the larger
wins. The loser also repeats its invalidations.

A minority's list of written keys is incomplete beyond some 130,000 keys for each node, if the side has lost a
node, or if one of its invalidations is over ten minutes old. The merge then starts a gradual flush. A side
that has stopped gracefully has its list in its final snapshots, and merges in the same way.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from enum import Enum, auto
from itertools import islice
from typing import assert_never

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.errors import NotReady, ResourceExhausted, format_key
from cacheservice.limits import MAX_BATCH
from cacheservice.node.batches.entry_block import keys_and_versions
from cacheservice.node.changes import Change
from cacheservice.node.cluster.configuration import SEPARATELY_FOUNDED
from cacheservice.node.cluster.ownership import Layout, Ownership
from cacheservice.node.cluster.peers import timeout_for_size_ms
from cacheservice.node.cluster.transport import OfferKind, PeerUnreachable, Transport
from cacheservice.node.collections.large import large_in
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.rebalancing.large_copies import LargeCopies
from cacheservice.node.rebalancing.plan import ENTRY_BYTES, MAX_BATCH_KEYS, batches
from cacheservice.node.rebalancing.transfer import TIMEOUT_MS, Transfer
from cacheservice.node.replication.forked_writes import ForkedWrite, ForkedWrites, SavedWrites, saved_writes
from cacheservice.node.replication.written_keys import WrittenKeys
from cacheservice.node.returning.given_up_writes import GivenUpWrites
from cacheservice.node.shard import large, merging, room
from cacheservice.node.shard.observer import Deleter
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Entry, Packed, pack
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import Steps, chunks, keys_in

_log = logging.getLogger(__name__)

OFFERS_PER_STEP = 16
"""Number of offers that are made or judged in one step of the scheduler. Each unpacks whole entries."""
NO_SOURCE = 1
"""The source version of an offered edit that began without an entry. A plain write has none."""


class _Verdict(Enum):
    """What an offer does to a key: keep this side's entry, take the offered one, remove both, or add none."""

    KEEP = auto()
    TAKE = auto()
    REMOVE = auto()
    STAY_MISSING = auto()


class Reconciliation:
    """Both sides of a merge: `deliver` makes this node's offers, and `apply` judges another's."""

    def __init__(
        self,
        node_id: str,
        process: int,
        shard: Shard,
        scheduler: Scheduler,
        namespaces: Namespaces,
        max_response_bytes: int,
        clock: Clock,
        transport: Transport,
        ownership: Ownership,
        forked: ForkedWrites,
        given_up: GivenUpWrites,
        transfer: Transfer,
        copies: LargeCopies,
    ) -> None:
        self._node_id = node_id
        self._process = process
        self._shard = shard
        self._scheduler = scheduler
        self._namespaces = namespaces
        self.max_response_bytes = max_response_bytes
        self._clock = clock
        self._transport = transport
        self._ownership = ownership
        self._forked = forked
        self._given_up = given_up
        self._written_keys = WrittenKeys(node_id, shard.source_versions, shard.changes, clock, ownership)
        self._transfer = transfer
        self._copies = copies
        self._diverged_at = 0
        """The version from which the cluster lacks this node's writes; 0 if it has them all."""
        self._lists: list[dict[str, ForkedWrite]] = []
        """The written keys that are yet to be offered, for each partition that this node has lost."""
        self._copies_due: dict[OfferKind, Callable[[str], list[str]]] = {}
        """The copies that this node has yet to offer, each kind with the up-to-date holders of a key."""
        self._copies_position = 0
        self._is_resumed = False
        """Whether this node has yet to join after `resume`."""
        self._offers_entries = True
        """False if the winner could add a listed entry that it has deleted, so that only removals count."""
        self._warned_in = 0

    @property
    def is_pending(self) -> bool:
        """Whether this node has entries to offer. They must not be overwritten or dropped until then."""
        return self._diverged_at > 0 or len(self._copies_due) > 0

    @property
    def has_gap(self) -> bool:
        """Whether this node has forgotten a write or an invalidation that it made without a majority."""
        placed = self._ownership.served_under.placements.get(Guarantee.VOLATILE)
        if placed is None or not placed.is_minority:
            return False
        return self._forked.has_gap or self._shard.range_tombstones.forgotten > placed.forks[-1]

    def offer_all(self) -> None:
        """Has all entries offered once the node is a member, because they come from files without a vote."""
        self._diverged_at = SEPARATELY_FOUNDED

    def saved(self) -> SavedWrites:
        """Returns the keys that this node may have to offer after a restart. Call it after the last write."""
        keys = {key: each for listed in (*self._lists, self._forked.keys) for key, each in listed.items()}
        return saved_writes(keys, has_gap=self.has_gap)._replace(given_up=self._given_up.saved())

    def resume(self, saved: SavedWrites | None, stopped_at: int, shift: int) -> None:
        """Continues a process whose final snapshot is restored. `shift` converts that process's times.

        `saved` is None if the snapshot is of a version that saved no list.
        """
        self._is_resumed = True
        self._written_keys.resume(stopped_at + shift)
        self._given_up.restore(None if saved is None else saved.given_up)
        if saved is not None:
            self._forked.restore(saved, shift)
        elif self._ownership.served_under.may_be_split:
            self._forked.has_gap = True

    def term_began(self, resumed_process: int) -> int:
        """Notes what this node must offer if its side has lost a partition, or if it was given up.

        `resumed_process` is as in `Status`. Returns the version from which the new term lacks this node's
        writes; 0 if it has them all.
        """
        current, served = self._ownership.configuration, self._ownership.served_under
        if not self._ownership.joined:
            return 0
        own = served.placements
        points = (own[each].diverged_at(current.placements[each]) for each in own.keys() & current.placements)
        if since := min(filter(None, points), default=0):
            self._diverged_at = min(self._diverged_at or since, since)
            self._lists.append(self._forked.take())
            # A minority's list begins at its last majority, which may be later than an old volume's writes.
            is_later = current.may_be_split and current.volatile.forked_after > served.volatile.majority_term
            self._offers_entries = not (self._is_resumed and is_later)
        is_resumed, self._is_resumed = self._is_resumed, False
        has_rejoined = self._ownership.joined > served.term
        given_up = current.given_up_process(self._node_id)
        is_continued = given_up > 0 and given_up == resumed_process
        if has_rejoined and current.wants_copies_of(served) and not is_continued:
            layout = Layout(served, Guarantee.VOLATILE)
            self._copies_due.setdefault(OfferKind.COPIES, lambda key: layout.holders(key).in_sync)
        if has_rejoined:
            has_entries = is_resumed or served.joined(self._node_id, self._process) > 0
            is_named = current.has_given_up(self._node_id, served, has_restarted=is_resumed)
            is_expected = is_continued or (has_entries and is_named)
        else:  # It has returned during a delay, and had not caught up when another node was lost.
            is_expected = given_up == self._process != served.given_up_process(self._node_id)
        if current.given_up is not None and is_expected:
            self._copies_due[OfferKind.LAST_COPIES] = current.given_up.holders_of
            self._copies_position = 0
        self._given_up.term_began()
        self._forked.term_began(has_rejoined=has_rejoined)
        self._written_keys.term_began(has_rejoined=has_rejoined)
        return since

    # The loser.

    async def deliver(self, *, is_restoring: bool) -> None:
        """Makes the pending offers. Call it until none `is_pending`. Raises PeerUnreachable or NotReady."""
        since = self._diverged_at
        kind = OfferKind.FOREIGN if since == SEPARATELY_FOUNDED else OfferKind.WRITES
        while self._lists:
            await self._offer_listed(self._lists[0], kind)
            del self._lists[0]
        # The list may be incomplete. Volatile entries are flushed then, but journaled ones stay.
        if kind is OfferKind.FOREIGN or (
            since and Guarantee.DURABLE in self._ownership.served_under.placements
        ):
            if is_restoring:
                return
            await self._offer_all_since(since, kind)
        if not self._lists:
            self._diverged_at = 0
        while self._copies_due and not is_restoring:
            kind, holders_of = next(iter(self._copies_due.items()))
            await self._offer_copies(kind, holders_of)
            self._copies_position = 0
            if self._copies_due[kind] is holders_of:
                del self._copies_due[kind]

    async def _offer_listed(self, listed: dict[str, ForkedWrite], kind: OfferKind) -> None:
        while part := list(islice(listed.items(), MAX_BATCH_KEYS)):
            # As writes they would find no entry, and the keys would stay missing.
            if (holders_of := self._copies_due.get(OfferKind.LAST_COPIES)) is not None:
                await self._offer_copies_of([key for key, _ in part], OfferKind.LAST_COPIES, holders_of)
            alone = {key: each for key, each in part if each.linked is None}
            offers: list[Change] = []
            async for keys in Steps(self._scheduler, "merge", chunks(alone, OFFERS_PER_STEP)):
                offers += self._offers_of(keys, listed)
            await self._offer(offers, kind)
            self._keep_own(part)
            for key in alone:
                del listed[key]
            for key, each in part:
                if each.linked is not None and key in listed:
                    await self._offer_linked(each.linked, listed, kind)
                    for other in each.linked:
                        del listed[other]

    def _keep_own(self, part: list[tuple[str, ForkedWrite]]) -> None:
        """Lists replaced keys again if this node has taken them over, because their holders may return."""
        for key, each in part:
            if each.replaced_at is not None and self._forked.lists(key) and self._ownership.is_primary(key):
                self._forked.replaced(key, each.replaced_at)

    async def _offer_linked(self, keys: list[str], listed: dict[str, ForkedWrite], kind: OfferKind) -> None:
        """Offers the keys in one message. If that is impossible, their edits are discarded."""
        if kind is not OfferKind.WRITES or not await self._offer_together(self._offers_of(keys, listed)):
            offers = self._offers_of(keys, listed)
            await self._offer(filter(_is_plain, offers) if kind is OfferKind.WRITES else offers, kind)

    async def _offer_together(self, changes: Iterable[Change]) -> bool:
        """Returns False if the changes exceed a message, have several primaries, or find no room there."""
        offers: list[Change] = []
        primaries: set[str] = set()
        size = 0
        for change in changes:
            for primary in self._by_primary([change]):
                primaries.add(primary)
                is_large = _is_large(change)
                offer = await self._copies.prepare(primary, change, if_room=False) if is_large else change
                if offer is None or len(primaries) > 1 or len(offers) == MAX_BATCH:
                    return False
                offers.append(offer)
                size += ENTRY_BYTES + len(offer.key.encode()) + offer.size
                if size > self.max_response_bytes:
                    return False
        for primary in primaries:
            timeout_ms = timeout_for_size_ms(TIMEOUT_MS, size)
            await self._transport.offer(primary, offers, kind=OfferKind.LINKED, timeout_ms=timeout_ms)
        return True

    def _offers_of(self, keys: Iterable[str], listed: dict[str, ForkedWrite]) -> Iterator[Change]:
        return filter(None, (self._offer_of(key, listed[key]) for key in keys))

    def _offer_of(self, key: str, listed: ForkedWrite) -> Change | None:
        state, time = merging.state_of(self._shard, key), listed.replaced_at
        entry = state.entry if self._offers_entries or not self._is_volatile(key) else None
        entry = entry or Entry(b"", state.version, self._clock.now_ms(), absent=True)
        if time is None:
            if state.version <= listed.base or not (listed.base or state.size):
                return None  # No edit has changed anything.
            entry.source_version = listed.base or NO_SOURCE
            if not listed.base:
                entry.created = min(entry.created, listed.began_at)
        elif self._is_volatile(key):
            entry.created, entry.source_version = min(entry.created, time), 0
        elif entry.absent:
            entry.created = time
        return Change.of(key, entry)

    async def _offer_all_since(self, since: int, kind: OfferKind) -> None:
        def is_offered(change: Change) -> bool:
            is_listed = kind is OfferKind.WRITES and self._is_volatile(change.key)
            return since <= change.version < self._ownership.stale_below and not is_listed

        shard = self._shard
        async for keys in Steps(self._scheduler, "merge", chunks(shard.tombstones.keys())):
            await self._offer(self._as_deletions(filter(is_offered, merging.removals(shard, keys))), kind)
        async for _, found in Steps(self._scheduler, "merge", shard.store.walk()):
            offers: list[Change] = []
            async for keys in Steps(self._scheduler, "merge", keys_in(found)):
                offers += filter(is_offered, merging.entries_of(shard, keys))
            await self._offer(offers, kind)

    def _as_deletions(self, removals: Iterable[Change]) -> Iterator[Change]:
        offset = self._clock.now_ms() - self._clock.wall_ms()
        for each in removals:
            time = (each.version >> LOGICAL_BITS) + offset
            yield Change.of(each.key, Entry(b"", each.version, time, absent=True))

    async def _offer_copies(self, kind: OfferKind, holders_of: Callable[[str], list[str]]) -> None:
        async for position, found in Steps(
            self._scheduler, "merge", self._shard.store.walk(self._copies_position)
        ):
            if not self._are_wanted(kind):
                return
            await self._offer_copies_of([key for key, _ in found], kind, holders_of)
            self._copies_position = position

    async def _offer_copies_of(
        self, keys: list[str], kind: OfferKind, holders_of: Callable[[str], list[str]]
    ) -> None:
        """Offers the entries that were up to date here, and of which the primary has another version."""
        ownership = self._ownership
        copies: list[Change] = []
        async for part in Steps(self._scheduler, "merge", chunks(keys)):
            copies += [
                each
                for each in merging.entries_of(self._shard, part)
                if each.version < ownership.stale_below
                and self._is_volatile(each.key)
                and self._node_id in holders_of(each.key)
            ]
        async for batch, _ in Steps(self._scheduler, "merge", batches(copies)):
            if not self._are_wanted(kind):
                return
            for primary, changes in self._by_primary(batch).items():
                offered, versions = keys_and_versions(changes)
                differing = set(await self._transfer.differing(primary, offered, versions, ownership.term))
                await self._offer([each for each in changes if each.key in differing], kind)

    def _are_wanted(self, kind: OfferKind) -> bool:
        """Whether the members still have the list by which they judge such copies."""
        current = self._ownership.configuration
        if kind is OfferKind.COPIES:
            return current.may_be_split
        return current.given_up is not None and self._node_id in current.given_up.processes

    async def _offer(self, changes: Iterable[Change], kind: OfferKind) -> None:
        async for batch, size in Steps(self._scheduler, "merge", batches(changes)):
            for primary, offers in self._by_primary(batch).items():
                timeout_ms = timeout_for_size_ms(TIMEOUT_MS, size)
                if others := [each for each in offers if not _is_large(each)]:
                    await self._transport.offer(primary, others, kind=kind, timeout_ms=timeout_ms)
                for offer in filter(_is_large, offers):
                    staged = await self._staged(primary, offer, kind)
                    await self._transport.offer(primary, [staged], kind=kind, timeout_ms=TIMEOUT_MS)

    async def _staged(self, primary: str, offer: Change, kind: OfferKind) -> Change:
        """Sends a large collection ahead of its offer. One that does not fit is offered as a deletion."""
        entry = offer.entry
        prepared = await self._copies.prepare(primary, offer, if_room=kind is OfferKind.COPIES)
        if prepared is not None or entry is None:
            return prepared or offer
        entry.value, entry.collection, entry.absent, entry.outlives_fields_ms = b"", False, True, 0
        return Change.of(offer.key, entry)

    def _by_primary(self, changes: Iterable[Change]) -> dict[str, list[Change]]:
        """Groups the changes by the other nodes that are their primaries. Raises PeerUnreachable."""
        by_primary: dict[str, list[Change]] = {}
        for change in changes:
            primary = self._ownership.holders(change.key).primary
            if primary and primary != self._node_id:
                by_primary.setdefault(primary, []).append(change)
            elif not primary and not self._ownership.configuration.is_whole:
                raise PeerUnreachable(change.key, "has no primary yet", maybe_executed=False)
        return by_primary

    def _is_volatile(self, key: str) -> bool:
        return self._namespaces.of(key).guarantee is Guarantee.VOLATILE

    # The winner.

    def all_edits_or_none(self, offers: Sequence[Change]) -> Sequence[Change]:
        """Returns the offers of linked keys to `apply`: all if each would be taken, else the plain writes."""
        entries: dict[str, Packed] = {}
        for offer in offers:
            theirs, ours = offer.entry, merging.state_of(self._shard, offer.key).entry
            if theirs is None or (theirs.absent if ours is None else ours.version == theirs.version):
                continue
            key, change = offer.key, large.resolved(self._shard, offer)
            is_taken = self._judge_default(key, ours, theirs) is _Verdict.TAKE
            if not is_taken or change.packed is None or self._is_invalidated(key, ours, theirs, True):
                break
            if not theirs.absent:
                entries[key] = change.packed
        else:
            with suppress(ResourceExhausted):
                room.make_room(self._shard, entries)
                return offers
        return list(filter(_is_plain, offers))

    def apply(self, offers: Sequence[Change], kind: OfferKind, sender: str) -> list[Change]:
        """Applies the offers that count, and returns the changes to commit.

        Raises NotReady unless this node is the primary.
        """
        if not self._ownership.may_serve([offer.key for offer in offers], is_offer=True):
            raise NotReady("this node is not the primary of these keys")
        shard, changes = self._shard, []
        discarded: list[str] = []
        for offer in offers:
            key, theirs, ours = offer.key, offer.entry, merging.state_of(shard, offer.key).entry
            is_strict = self._namespaces.of(key).guarantee is Guarantee.STRICT
            if theirs is None or is_strict or (ours and ours.version == theirs.version):
                continue
            if kind is OfferKind.FOREIGN:
                verdict = self._judge_foreign(key, ours, theirs, discarded)
            elif kind is OfferKind.COPIES:
                verdict = self._judge_copy(key, ours, theirs)
            elif kind is OfferKind.LAST_COPIES:
                verdict = self._judge_last_copy(key, ours, sender)
            elif kind is not OfferKind.WRITES and kind is not OfferKind.LINKED:
                assert_never(kind)
            elif self._is_volatile(key):
                verdict = self._judge_default(key, ours, theirs)
            else:
                verdict = self._judge_journaled(key, ours, theirs)
            if verdict is not _Verdict.KEEP:
                changes.append(self._carry_out(verdict, kind, key, ours, theirs))
        if discarded:
            _log.warning(
                "discarding %d writes of a separately founded cluster, because this one has journaled "
                "entries for their keys, such as %s",
                len(discarded),
                ", ".join(map(format_key, discarded[:10])),
            )
        return changes

    def _carry_out(
        self, verdict: _Verdict, kind: OfferKind, key: str, ours: Entry | None, theirs: Entry
    ) -> Change:
        """Takes the offered entry, deletes the key, or confirms that it is missing. Returns the change."""
        is_fork = self._is_volatile(key) and kind is not OfferKind.FOREIGN
        is_plain = is_fork and kind is OfferKind.WRITES and not theirs.source_version
        if kind is OfferKind.WRITES:
            self._forked.edited(key)  # This side may lose the next merge.
        if verdict is _Verdict.STAY_MISSING:
            change = self._confirm_missing(key)
        else:
            # The list of a last copy's key ends if an invalidation is forgotten.
            may_forget = is_fork and kind is not OfferKind.LAST_COPIES
            is_taken = verdict is _Verdict.TAKE and not self._is_invalidated(key, ours, theirs, may_forget)
            change = self._replace(key, theirs if is_taken else None, is_fork)
        if is_plain and self._forked.is_listing:
            change.mark_replacing()
        return change

    def _judge_default(self, key: str, ours: Entry | None, theirs: Entry) -> _Verdict:
        """Decides between this side's entry of a default key and the offered one, by the module's rules."""
        # Either side may have loaded from a lagging origin, unaware of the other's settle window.
        take = _Verdict.REMOVE if self._namespaces.of(key).settle_ms else _Verdict.TAKE
        if ours is None:
            return take if self._may_add(key, theirs) else _Verdict.STAY_MISSING
        if theirs.source_version:
            return take if theirs.source_version == ours.version else _Verdict.KEEP
        if take is _Verdict.REMOVE:
            return take
        is_known = self._shard.source_versions.is_known(ours)
        began_after_heal = is_known and (ours.source_version or ours.version) >= self._ownership.first_version
        if ours.source_version == theirs.version or began_after_heal:
            return _Verdict.KEEP
        if _valid_at(theirs) > _valid_at(ours):
            return take
        return _Verdict.KEEP if is_known and not ours.source_version else _Verdict.REMOVE

    def _judge_copy(self, key: str, ours: Entry | None, theirs: Entry) -> _Verdict:
        """Decides whether this minority takes the old majority's entry of a key of which it had no copy."""
        # A counter or a lock that this minority has begun anew gives way to the majority's.
        if not self._forked.had_no_copy(key) or (ours is not None and ours.source_version == theirs.version):
            return _Verdict.KEEP
        if self._forked.has_begun_anew(key):
            self._forked.keys[key].base = theirs.version
            return _Verdict.TAKE
        return _Verdict.TAKE if ours is None and self._may_add(key) else _Verdict.KEEP

    def _judge_last_copy(self, key: str, ours: Entry | None, sender: str) -> _Verdict:
        """Decides on an entry of a node that was given up."""
        is_missing = ours is None and not self._shard.loading.leased_version(key)
        is_untouched = is_missing and self._is_volatile(key) and self._given_up.lacks(key, sender)
        return _Verdict.TAKE if is_untouched else _Verdict.KEEP

    def _may_add(self, key: str, written: Entry | None = None) -> bool:
        """Whether this side has had no later write of a missing key. `written` is the other side's write."""
        if self._shard.loading.leased_version(key):
            return False
        if self._forked.is_untouched(key) and not self._shard.knows(key):
            return True
        if written is None or written.source_version > NO_SOURCE:  # Its contents may be of any age.
            return False
        return self._written_keys.lacks(key, _valid_at(written))

    def _judge_journaled(self, key: str, ours: Entry | None, theirs: Entry) -> _Verdict:
        take = _Verdict.REMOVE if self._namespaces.of(key).settle_ms else _Verdict.TAKE
        if ours is None:
            is_deleted = self._shard.tombstones.may_be_deleted_since(key, _valid_at(theirs))
            return _Verdict.STAY_MISSING if is_deleted else take
        return take if take is _Verdict.REMOVE or _valid_at(theirs) > _valid_at(ours) else _Verdict.KEEP

    def _judge_foreign(self, key: str, ours: Entry | None, theirs: Entry, discarded: list[str]) -> _Verdict:
        """Decides on an entry of a separately founded cluster: the more recent one wins."""
        # That cluster began its keys anew, so a durable entry only yields to one from before this cluster.
        if ours is None:
            return _Verdict.TAKE if self._shard.version(key) < theirs.version else _Verdict.STAY_MISSING
        if _valid_at(theirs) <= _valid_at(ours):
            return _Verdict.KEEP
        if not self._is_volatile(key) and theirs.version > self._ownership.configuration.volatile.forks[0]:
            discarded.append(key)
            return _Verdict.KEEP
        return _Verdict.TAKE

    def _is_invalidated(self, key: str, ours: Entry | None, theirs: Entry, may_forget: bool) -> bool:
        """Whether a range tombstone covers the offered entry, or one that is forgotten may have."""
        range_tombstones, written = self._shard.range_tombstones, self._written(key, theirs)
        forgotten = range_tombstones.forgotten_for(key, theirs.tags)
        is_next_version = ours is not None and theirs.source_version == ours.version
        if not may_forget or is_next_version or forgotten < self._ownership.configuration.listed_since:
            forgotten = 0  # The other side has applied it, or the entry here has survived it.
        return max(range_tombstones.above(key, theirs.tags), forgotten) >= written

    def _written(self, key: str, theirs: Entry) -> int:
        """Returns the version of the offered contents, to be compared with this side's range tombstones."""
        written = theirs.source_version or theirs.version
        if written == NO_SOURCE and not theirs.tags:  # Tags may have come with an older entry of another key.
            written = theirs.version
        if self._is_volatile(key):  # The other side's clock may be ahead of this side's range tombstones.
            age_ms = self._clock.now_ms() - _valid_at(theirs)
            written = min(written, max(1, self._clock.wall_ms() - age_ms) << LOGICAL_BITS)
        return written

    def _confirm_missing(self, key: str) -> Change:
        shard = self._shard
        shard.block_restore(key)
        if shard.loading.leased_version(key):  # Its holder may have read the origin before that write.
            shard.loading.void(key, shard.next_version())
        return merging.state_of(shard, key)  # A replica may have an entry that was evicted here.

    def _replace(self, key: str, entry: Entry | None, is_fork: bool) -> Change:
        """Stores the other side's entry under a new version, or deletes the key."""
        shard, now, version = self._shard, self._clock.now_ms(), self._shard.next_version()
        change = None
        if entry is not None and not entry.absent:
            written = self._written(key, entry)
            flush = shard.range_tombstones.flushed_by(key, entry.tags, written)
            # Each of the other side's holders offers the entry. The source version marks it as taken.
            entry.source_version = entry.version if is_fork and entry.version < version else 0
            if flush and not 0 < entry.source_version < flush:
                entry.source_version = written  # It would escape the flush.
            entry.version = version
            try:
                change = self._put(key, version, pack(entry))
            except ResourceExhausted:
                self._warn_of_loss(key)
        if change is None:
            shard.remove(key, version, Deleter.PEER)
            change = Change(key, version, None)
        shard.completions.mark_incomplete(key, version, now)
        change.attach(shard.completions.unchanged(key, now))
        return change

    def _warn_of_loss(self, key: str) -> None:
        """Logs, once in a term, that an offered entry which cannot be loaded again has found no room."""
        if self._warned_in != self._ownership.term and not self._shard.part(key).evicts:
            self._warned_in = self._ownership.term
            _log.warning(
                "dropping noeviction entries that a returning node has offered, such as %s, because there "
                "is no room for them: raise the namespace's share, or max_memory",
                format_key(key),
            )

    def _put(self, key: str, version: int, packed: Packed) -> Change | None:
        """Stores an offered entry. Returns None for a large collection whose parts are not here."""
        shard = self._shard
        if not summary_start(packed):
            return Change(key, version, shard.put(key, version, packed))
        entry = large.resolved(shard, Change(key, version, packed)).packed
        contents = None if entry is None else large_in(entry)
        return None if entry is None or contents is None else large.put(shard, key, entry, contents)


def _is_large(change: Change) -> bool:
    packed = None if change.compressed is not None else change.packed
    return packed is not None and summary_start(packed) > 0


def _is_plain(offer: Change) -> bool:
    """Whether a plain write or a deletion is offered, and no edit."""
    entry = offer.entry
    return entry is not None and not entry.source_version


def _valid_at(entry: Entry) -> int:
    """Returns when the entry was written or, if it was loaded, when the load began."""
    return entry.created - entry.load_ms
