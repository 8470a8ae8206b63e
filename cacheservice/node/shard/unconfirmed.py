"""Transactions on several keys that some replica may lack.

Such a transaction, and all others that are linked to it by common keys, form a *group*. A group is replicated
only as a whole, and to the replicas in their order of succession. So no successor holds a part of a
transaction, and a new primary knows all groups that its own successors hold. The latter is the update
propagation invariant of chain replication (van Renesse and Schneider, OSDI 2004).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from cacheservice.errors import Overloaded
from cacheservice.limits import MAX_BATCH
from cacheservice.node.budgets import text_bytes

MAX_UNCONFIRMED_BYTES: Final = 16 << 20
"""Memory limit for the keys of a primary's transactions. Those from other primaries may take twice that."""
KEY_BYTES: Final = 400
"""Approximate memory for each key of a transaction, without the key itself."""


class Group:
    """The versions of linked transactions, and their keys."""

    def __init__(self, versions: set[int], keys: list[str]) -> None:
        self.versions = versions
        self.keys = keys


class Unconfirmed:
    """The keys of a node's unconfirmed transactions. A transaction is identified by its version."""

    def __init__(self, node_id: str, stored_bytes: Callable[[str], int]) -> None:
        """`stored_bytes` returns the uncompressed size of a key's entry."""
        self.by_key: dict[str, dict[int, None]] = {}
        """The transactions on each key whose primary is this node."""
        self._node_id = node_id
        self._stored_bytes = stored_bytes
        self._sizes: dict[str, int] = {}
        """For each key in `by_key`, an upper bound of its bytes in a message."""
        self._total_size = 0
        self._own: dict[int, list[str]] = {}
        self._own_bytes = 0
        self._received: dict[str, dict[int, list[str]]] = {}
        """By primary, the groups that this node must pass on if it takes over; the last received last."""
        self._received_bytes = 0

    def check_room(self) -> None:
        """Raises Overloaded unless another transaction may begin."""
        if self._own_bytes >= MAX_UNCONFIRMED_BYTES:
            raise Overloaded("too many transactions wait for replicas", resource="unconfirmed transactions")

    def check_group(self, sizes: dict[str, int], max_bytes: int) -> None:
        """Raises Overloaded if writing entries of these sizes would grow a group beyond one message."""
        size = sum([len(key) + each for key, each in sizes.items()])
        if self._total_size + size <= max_bytes and len(self.by_key) + len(sizes) <= MAX_BATCH:
            return
        linked = self.group_of(*[key for key in sizes if key in self.by_key]).keys
        others = [len(key) + self._stored_bytes(key) for key in linked if key not in sizes]
        if others and (size + sum(others) > max_bytes or len(sizes) + len(others) > MAX_BATCH):
            raise Overloaded("large transactions wait for replicas", resource="unconfirmed transactions")

    def stored(self, key: str, size: int) -> None:
        """Records the size of the entry of a key in `by_key`."""
        self._total_size += len(key) + size - self._sizes.get(key, 0)
        self._sizes[key] = len(key) + size

    def add(self, version: int, keys: list[str]) -> None:
        """Records a transaction on its primary. Versions must ascend."""
        while version in self._own:  # Two former primaries have used the same version.
            version += 1
        self._own[version] = keys
        self._own_bytes += _size(keys)
        for key in keys:
            self.by_key.setdefault(key, {})[version] = None
            self.stored(key, self._stored_bytes(key))

    def oldest(self) -> int:
        """Returns the version below which all of this primary's transactions are confirmed; 0 if all are."""
        return next(iter(self._own), 0)

    def group_of(self, *first: str) -> Group:
        """Returns the union of the groups of keys in `by_key`."""
        versions: set[int] = set()
        keys, pending = dict.fromkeys(first), list(first)
        while pending:
            for version in self.by_key[pending.pop()]:
                if version not in versions:
                    versions.add(version)
                    linked = {each: None for each in self._own[version] if each not in keys}
                    keys.update(linked)
                    pending.extend(linked)
        return Group(versions, list(keys))

    def confirm(self, group: Group) -> None:
        """Forgets transactions that all replicas have."""
        for version in group.versions:
            keys = self._own.pop(version, [])
            self._own_bytes -= _size(keys)
            for key in keys:
                del self.by_key[key][version]
                if not self.by_key[key]:
                    del self.by_key[key]
                    self._total_size -= self._sizes.pop(key)

    def receive(self, primary: str, version: int, keys: list[str], confirmed_below: int) -> None:
        """Records a group on a replica, by its latest `version`. `confirmed_below` is the primary's `oldest`.

        Confirmed groups pile up behind one that a full replica keeps refusing. That one is sent again and
        again, so the least recently received are forgotten at the memory limit.
        """
        groups = self._received.setdefault(primary, {})
        known = groups.pop(version, [])
        groups[version] = list(dict.fromkeys(known + keys))
        self._received_bytes += _size(groups[version]) - _size(known)
        while groups and next(iter(groups)) < confirmed_below:
            self._forget_first(groups)
        while self._received_bytes > 2 * MAX_UNCONFIRMED_BYTES:
            self._forget_first(max(self._received.values(), key=len))

    def _forget_first(self, groups: dict[int, list[str]]) -> None:
        self._received_bytes -= _size(groups.pop(next(iter(groups))))

    def term_began(self, primary_of: Callable[[str], str | None]) -> None:
        """Assigns each transaction to its keys' new primary, or forgets it if `primary_of` returns None."""
        known = [item for groups in [self._own, *self._received.values()] for item in groups.items()]
        self.by_key, self._own, self._received, self._sizes = {}, {}, {}, {}
        self._own_bytes = self._received_bytes = self._total_size = 0
        for version, keys in sorted(known):
            primary = primary_of(keys[0])
            if primary == self._node_id:
                self.add(version, keys)
            elif primary is not None:
                self.receive(primary, version, keys, 0)


def _size(keys: list[str]) -> int:
    return sum([KEY_BYTES + text_bytes(key) for key in keys])
