"""Finds the current entries among the copies that survive a `noeviction` key's up-to-date owners.

An owner that was behind has the entries that nobody has written since, and the other members have the later
writes. But a later write may have been a deletion, or have expired. So the members list the version of each,
while succession/noeviction.py names them as witnesses. In the handoff that merges the copies, each node first
*sifts* its own:

1. It drops those that may be from a time of which no list tells.
2. It drops those of which any member has, or lists, a higher version.

It then sends the rest to the key's new owners, which take none before they have sifted their own.
"""

from collections.abc import Sequence
from typing import Final

from cacheservice.node.batches.rows import pack_rows, unpack_rows
from cacheservice.node.changes import Change
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets, text_bytes
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.node.succession.noeviction import has_witnesses
from cacheservice.ring import shared_ring

MAX_LISTED_BYTES: Final = 32 << 20
LISTED_BYTES: Final = 130
"""Approximate size of a listed version, without its key's text."""


class Survivors:
    """This node's list of writes, and the rules by which it sifts its entries."""

    def __init__(
        self, node_id: str, shard: Shard, namespaces: Namespaces, budgets: Budgets, ownership: Ownership
    ) -> None:
        self.is_listing = False
        self.has_gap = False
        """Whether more keys were written than fit into the list."""
        self.sifted = 0
        """The last `Configuration.handoff` in which this node has sifted its entries."""
        self._written: dict[str, int] = {}
        self._budget = budgets.add_held("noeviction writes", MAX_LISTED_BYTES)
        self._stale_below = 0
        """Like `Ownership.stale_below`, which ends although the entries of refused keys are not verified."""
        self._last_stale_below = 0
        self._node_id = node_id
        self._shard = shard
        self._namespaces = namespaces
        self._ownership = ownership

    def term_began(self, before: Configuration) -> None:
        """Call it after all that sets `Ownership.stale_below`."""
        ownership = self._ownership
        below = max(ownership.stale_below, ownership.unverified_below)
        if ownership.withholds:  # This node may be missing writes, without being excluded on its own side.
            below = ownership.first_version
        if below > self._last_stale_below:
            self._stale_below = self._last_stale_below = below
        elif not (below or before.ahead or Guarantee.NOEVICTION in before.placements):
            self._stale_below = 0

    def adopt(self, current: Configuration) -> None:
        """Begins or ends the list. Call it before the term's first write."""
        self.is_listing = current.noeviction is not None and len(current.noeviction.witnesses) > 0
        if not self.is_listing:
            self._written, self.has_gap = {}, False
            self._budget.resize(0)

    def verified(self) -> None:
        """Notes that this node has compared its entries with those of their primaries."""
        current = self._ownership.configuration
        if not (
            current.ahead or current.merges_noeviction or current.awaited_holders.get(Guarantee.NOEVICTION)
        ):
            self._stale_below = 0

    def add(self, changes: Sequence[Change]) -> None:
        """Lists a primary's or a replica's changes, which is needed only while `is_listing`."""
        for change in changes:
            key = change.key
            known = self._written.get(key, 0)
            if not known:
                if self._namespaces.of(key).placed_by is not Guarantee.NOEVICTION:
                    continue
                size = LISTED_BYTES + text_bytes(key)
                if size > self._budget.room(UNRESTRICTED):
                    self.has_gap = True
                    continue
                self._budget.charge(UNRESTRICTED, size)
            self._written[key] = max(known, change.version, 1)

    def saved(self) -> bytes | None:
        """Returns the list for a final snapshot; None if it is incomplete."""
        rows = [(key, version.to_bytes(8)) for key, version in self._written.items()]
        return None if self.has_gap else pack_rows(rows)

    def restore(self, saved: bytes | None) -> None:
        """Continues the list of the last process, which has stopped in order."""
        self.has_gap = saved is None
        if saved is not None:
            self.add([Change(key, int.from_bytes(version), None) for key, version in unpack_rows(saved)])

    @property
    def is_due(self) -> bool:
        """Whether this node has yet to sift its entries in the present handoff."""
        current = self._ownership.configuration
        return current.merges_noeviction and self.sifted != current.handoff

    def is_merging(self, key: str) -> bool:
        is_noeviction = self._namespaces.of(key).placed_by is Guarantee.NOEVICTION
        return is_noeviction and self._ownership.holders(key).is_merging

    def with_listed(self, keys: Sequence[str], versions: list[int]) -> list[int]:
        """Returns the versions, raised to the listed ones for the keys that are being merged."""
        return [
            max(version, self._written.get(key, 0)) if self.is_merging(key) else version
            for key, version in zip(keys, versions, strict=True)
        ]

    def sift(self, keys: list[str]) -> dict[str, int]:
        """Applies rule 1 and this node's list. Returns the versions of the merging keys that are left."""
        current, left = self._ownership.configuration, {}
        placed, state = current.placements[Guarantee.NOEVICTION], current.noeviction
        is_intact = self._node_id in placed.disks or (state is not None and self._node_id in state.partial)
        is_witnessed = has_witnesses(current, self._node_id)
        for key in keys:
            if not self.is_merging(key):
                continue
            version, listed = self._shard.stored_version(key), self._written.get(key, 0)
            owners = shared_ring(placed.ring).owners(key, placed.copies)
            if is_intact and self._node_id in owners:
                is_ahead = placed.ranks[self._node_id] == min([placed.ranks[each] for each in owners])
                is_known = is_ahead or is_witnessed
            else:
                is_known = is_witnessed and listed > 0
            if version >= max(listed, 1) and (is_known or version >= self._stale_below):
                left[key] = version
            elif version:
                self._shard.discard(key)
        return left
