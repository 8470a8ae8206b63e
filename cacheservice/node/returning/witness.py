"""What a node itself knows of the keys that a list has folded; see rule 6 of given_up.py.

The list is small, because every term carries it. A node that has held a key ever since the list began has
seen all its writes, so it needs nobody's report. It keeps the keys that it folds in a Bloom filter, which
stays on this node and so can grow with its memory.
"""

from collections.abc import Iterable
from dataclasses import replace
from typing import Final

from cacheservice.node.cluster.ownership import Layout, Ownership
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets
from cacheservice.node.namespaces import Guarantee

FILTER_PART: Final = 64
"""The filter takes one part in so many of the memory.

After a million written keys for each GiB, about one unwritten key in a million seems written.
"""
MIN_FILTER_BYTES: Final = 1 << 20
MAX_FILTER_BYTES: Final = 64 << 20
MAX_TERMS: Final = 32
"""Number of terms after which a node is no witness any more. A restart takes about five."""
_PROBES: Final = 4


class Witness:
    """The holders of each term since a list began, and the keys that this node has folded."""

    def __init__(self, node_id: str, budgets: Budgets, ownership: Ownership) -> None:
        self._layouts: list[Layout] = []
        """Empty unless this node has served in all these terms."""
        self._filter = bytearray()
        self._joined = self._accepted = 0
        size = min(MAX_FILTER_BYTES, max(MIN_FILTER_BYTES, budgets.memory.max_bytes // FILTER_PART))
        self._budget = budgets.add_held("folded writes", size)
        self._node_id = node_id
        self._ownership = ownership

    def term_began(self) -> None:
        """Call it in each term in which this node is a member, and lists its writes."""
        ownership, current = self._ownership, self._ownership.configuration
        # A proposal that it has accepted and not adopted may have been a term with other holders.
        is_next = ownership.joined == self._joined and ownership.accepted == self._accepted + 1
        self._joined, self._accepted = ownership.joined, ownership.accepted
        given_up = current.given_up
        if given_up is None or given_up.awaited:  # That list begins with writes from before its first term.
            self.end()
        elif given_up.version == current.first_version or (is_next and 0 < len(self._layouts) < MAX_TERMS):
            self._layouts.append(Layout(replace(current, given_up=None), Guarantee.VOLATILE))
        else:
            self.end()

    def end(self) -> None:
        self._layouts, self._filter = [], bytearray()
        self._budget.resize(0)

    def add(self, folded: Iterable[int]) -> None:
        """Remembers the fingerprints of written keys that this node's list does not have one by one."""
        if self._layouts and not self._filter:
            self._filter = bytearray(max(0, self._budget.room(UNRESTRICTED)))
            self._budget.resize(len(self._filter))
        if not self._filter:
            self.end()
            return
        for fingerprint in folded:
            for bit in self._bits_of(fingerprint):
                self._filter[bit >> 3] |= 1 << (bit & 7)

    def rules_out(self, key: str, fingerprint: int) -> bool:
        """Whether this node has received every write of the key since the list began, and has folded none."""
        if not self._layouts or not all(self._node_id in each.holders(key).owners for each in self._layouts):
            return False
        return not self._filter or not all(
            self._filter[bit >> 3] >> (bit & 7) & 1 for bit in self._bits_of(fingerprint)
        )

    def _bits_of(self, fingerprint: int) -> list[int]:
        size = 8 * len(self._filter)
        step, first = divmod(fingerprint, size)
        return [(first + probe * (step | 1)) % size for probe in range(_PROBES)]
