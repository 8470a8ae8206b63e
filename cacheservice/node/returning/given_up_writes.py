"""Lists the keys that this node writes while one of their holders is given up; see given_up.py.

An operation that finds no entry is listed too, because it might have changed the one that returns. A scan
lists its whole namespace, because its caller may delete what it has found, and rely on the rest being gone.
Invalidations need no list as long as their range tombstones are remembered.
"""

from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

from cacheservice.clock import LOGICAL_BITS, Clock
from cacheservice.node.changes import Change
from cacheservice.node.cluster.configuration import GivenUp
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets
from cacheservice.node.returning import fingerprints
from cacheservice.node.returning.fingerprints import MAX_FINGERPRINTS, fingerprint_of, mark_of, wildcard_of
from cacheservice.node.returning.witness import Witness
from cacheservice.node.shard.shard import Shard

LISTING_MS: Final = 600_000
"""Time after which the members no longer expect a node that they have given up."""
EXCLUDED_MS: Final = 60_000
"""Upper bound of the time for which a node has missed invalidations before it is given up."""
LISTED_BYTES: Final = 80
"""Approximate size of a fingerprint in a set."""


def first_list(keys: Iterable[str], scanned: Sequence[str]) -> bytes | None:
    """Returns `Progress.missed` for these keys and prefixes; None if a scan may cover several namespaces."""
    if not all(":" in prefix for prefix in scanned):
        return None
    return fingerprints.packed({*map(fingerprint_of, keys), *map(wildcard_of, scanned)})


class GivenUpWrites:
    """This node's part of `GivenUp.written`."""

    def __init__(
        self, node_id: str, shard: Shard, budgets: Budgets, clock: Clock, ownership: Ownership
    ) -> None:
        self.is_listing = False
        self._version = 0
        """The `GivenUp.version` to which the list belongs; 0 if there is none."""
        self._written: set[int] = set()
        self._packed: bytes | None = b""
        self._budget = budgets.add_held("writes without a last holder", MAX_FINGERPRINTS * LISTED_BYTES)
        self._witness = Witness(node_id, budgets, ownership)
        self._shard = shard
        self._clock = clock
        self._ownership = ownership

    def term_began(self) -> None:
        if self._ownership.joined:
            self._continue(self._ownership.configuration.given_up)
            if self.is_listing:
                self._witness.term_began()

    def restore(self, saved: bytes | None) -> None:
        """Continues the list of the last process, which has stopped in order."""
        self._continue(self._ownership.served_under.given_up)
        if saved is None:
            self.discard()
        elif self.is_listing:
            self._replace(fingerprints.unpacked(saved))

    def saved(self) -> bytes | None:
        """Returns the list for a final snapshot; None if there is no complete one."""
        return self.written() if self._is_complete() else None

    def _continue(self, given_up: GivenUp | None) -> None:
        version = 0 if given_up is None else given_up.version
        if version != self._version:
            self.discard()
            self._version, self.is_listing = version, version > 0

    def discard(self) -> None:
        """Ends the list, because keys have changed that it does not have. The next term drops it."""
        self.is_listing = False
        self._replace(set())
        self._witness.end()

    def discarded(self) -> int:
        """Returns `Progress.discarded_list`."""
        return 0 if self._is_complete() else self._version

    def left_ms(self) -> int:
        """Returns the time for which the members still expect the nodes that they have given up."""
        return max(0, (self._version >> LOGICAL_BITS) + LISTING_MS - self._clock.wall_ms())

    def _is_complete(self) -> bool:
        """Whether this node is listing. It stops when the time is up, or an invalidation is forgotten."""
        if self.is_listing:
            began_ms, forgotten = self._version >> LOGICAL_BITS, self._shard.range_tombstones.forgotten
            if not self.left_ms() or (forgotten and forgotten >> LOGICAL_BITS >= began_ms - EXCLUDED_MS):
                self.discard()
        return self.is_listing

    def written(self) -> bytes:
        """Returns `Progress.written`."""
        if self._packed is None:
            self._packed = fingerprints.packed(self._written)
        return self._packed

    def add(self, changes: Sequence[Change]) -> None:
        """Lists a primary's or a replica's changes. Call it only while `is_listing`."""
        given_up = self._ownership.configuration.given_up
        for change in changes:
            key = change.key
            if given_up is None or not given_up.holders_of(key):
                continue
            wildcard = wildcard_of(key)
            if wildcard not in self._written:
                self._add(fingerprint_of(key))
            elif mark_of(wildcard) in self._written:
                self._witness.add([fingerprint_of(key)])

    def scanned(self, prefix: str) -> None:
        """Lists the namespace of a scan. One that may cover several ends the list."""
        if self.is_listing and ":" in prefix:
            self._add(wildcard := wildcard_of(prefix))
            if mark_of(wildcard) in self._written:
                self._written.remove(mark_of(wildcard))
                self._replace(self._written)
        elif self.is_listing:
            self.discard()

    def _add(self, fingerprint: int) -> None:
        if fingerprint not in self._written:
            self._written.add(fingerprint)
            self._packed = None
            if self._budget.room(UNRESTRICTED) >= LISTED_BYTES:
                self._budget.charge(UNRESTRICTED, LISTED_BYTES)
            else:
                before = self._written
                self._replace(fingerprints.bounded(before, len(before) * 3 // 4))
                self._witness.add(before - self._written)

    def _replace(self, written: set[int]) -> None:
        self._written, self._packed = written, None
        self._budget.resize(len(written) * LISTED_BYTES)

    def lacks(self, key: str, node_id: str) -> bool:
        """Whether the node was given up as a holder of the key, which has certainly not been written since.

        Only the key's primary can tell. The list for which an offer was sent may have been dropped, and
        another begun, so the record must still name the node.
        """
        given_up = self._ownership.configuration.given_up
        if given_up is None or given_up.unreported or not self._is_complete():
            return False
        if node_id not in given_up.processes or node_id not in given_up.holders_of(key):
            return False
        written = given_up.written_for(node_id)
        wildcard, fingerprint = wildcard_of(key), fingerprint_of(key)
        for has in (self._written.__contains__, partial(fingerprints.has, written)):
            if has(fingerprint):
                return False
            if has(wildcard) and not (has(mark_of(wildcard)) and self._witness.rules_out(key, fingerprint)):
                return False
        return True
