"""Tracks the transactions on several keys that some replica may lack, so that no replica gets half of one.

Such a transaction, and all others that are linked to it by common keys, form a *group*. A group is replicated
only as a whole, and to the replicas in their order of succession. So no successor holds a part of a
transaction, and a new primary knows all groups that its own successors hold. The latter is the update
propagation invariant of chain replication (van Renesse and Schneider, OSDI 2004).

A transaction waits if it would grow its group beyond `max_message_bytes` or 10,000 keys. A plain write that
would do so fails with Overloaded. If a change of `colocate` parts its keys, they are replicated one by one.
"""

from asyncio import Event
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from typing import Final

from cacheservice.errors import Overloaded
from cacheservice.limits import MAX_BATCH
from cacheservice.node.changes import Change
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets, text_bytes
from cacheservice.node.shard.colocation import Colocation

MAX_UNCONFIRMED_BYTES: Final = 16 << 20
"""Memory limit for the keys of a primary's transactions. Those from other primaries may take twice that."""
MAX_LINKED_BYTES: Final = 64 << 10
"""A transaction on several keys waits while its messages would have to carry more than this of other keys."""
KEY_BYTES: Final = 400
"""Approximate memory for each key of a transaction, without the key itself."""


class Group:
    """The versions of linked transactions, and their keys."""

    def __init__(self, versions: set[int], keys: list[str]) -> None:
        self.versions = versions
        self.keys = keys


class Unconfirmed:
    """The keys of a node's unconfirmed transactions. A transaction is identified by its version."""

    def __init__(
        self, node_id: str, stored_bytes: Callable[[str], int], colocation: Colocation, budgets: Budgets
    ) -> None:
        """`stored_bytes` returns the uncompressed size of a key's entry."""
        self.by_key: dict[str, dict[int, None]] = {}
        """The transactions on each key whose primary is this node."""
        self.shrunk = Event()
        """Set whenever transactions leave `by_key`."""
        self._node_id = node_id
        self._stored_bytes = stored_bytes
        self._colocation = colocation
        self._sizes: dict[str, int] = {}
        """For each key in `by_key`, an upper bound of its bytes in a message."""
        self._total_size = 0
        self._own: dict[int, list[str]] = {}
        self._received: dict[str, OrderedDict[str, int]] = {}
        """By primary, the version of each key's latest group; the last received last."""
        self._received_bytes = 0
        """The memory of `_received`. It has no budget: a replica must keep what a larger primary admits."""
        self._budget = budgets.add_held("unconfirmed transactions", MAX_UNCONFIRMED_BYTES)
        self._memory = budgets.memory

    def _count(self, own: int, received: int) -> None:
        self._budget.charge(UNRESTRICTED, own)
        self._received_bytes += received
        self._memory.charge_held(received)

    def check_room(self) -> None:
        """Raises Overloaded unless another transaction may begin."""
        if self._own and self._budget.room(UNRESTRICTED) <= 0:
            raise Overloaded("too many transactions wait for replicas", resource="unconfirmed transactions")

    def links_more_than(self, keys: Collection[str], max_bytes: int) -> bool:
        """Whether the other keys in the groups of these keys exceed a size."""
        if self._total_size + KEY_BYTES * len(self.by_key) <= max_bytes:
            return False
        return sum([KEY_BYTES + self._sizes[key] for key in self._linked(keys)]) > max_bytes

    def _linked(self, keys: Collection[str]) -> set[str]:
        return set(self.group_of(*[key for key in keys if key in self.by_key]).keys).difference(keys)

    def overflows(self, sizes: dict[str, int], max_bytes: int) -> bool:
        """Whether writing entries of these sizes would grow a group beyond one message."""
        size = sum([len(key) + each for key, each in sizes.items()])
        if self._total_size + size <= max_bytes and len(self.by_key) + len(sizes) <= MAX_BATCH:
            return False
        others = [len(key) + self._stored_bytes(key) for key in self._linked(sizes)]
        return bool(others) and (size + sum(others) > max_bytes or len(sizes) + len(others) > MAX_BATCH)

    def stored(self, key: str, size: int) -> None:
        """Records the size of the entry of a key in `by_key`."""
        self._total_size += len(key) + size - self._sizes.get(key, 0)
        self._sizes[key] = len(key) + size

    def add(self, version: int, keys: list[str]) -> None:
        """Records a transaction on its primary. Versions must ascend."""
        while version in self._own:  # Two former primaries have used the same version.
            version += 1
        self._own[version] = keys
        self._count(_size(keys), 0)
        for key in keys:
            self.by_key.setdefault(key, {})[version] = None
            self.stored(key, self._stored_bytes(key))

    def oldest(self) -> int:
        """Returns the version below which all of this primary's transactions are confirmed; 0 if all are."""
        return next(iter(self._own), 0)

    def is_pending(self, change: Change) -> bool:
        """Whether the change carries a transaction on its key that is still unconfirmed."""
        versions = self.by_key.get(change.key)
        return (
            change.group is not None and versions is not None and next(iter(versions)) <= change.group.version
        )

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
        self.shrunk.set()
        for version in group.versions:
            keys = self._own.pop(version, [])
            self._count(-_size(keys), 0)
            for key in keys:
                del self.by_key[key][version]
                if not self.by_key[key]:
                    del self.by_key[key]
                    self._total_size -= self._sizes.pop(key)

    def receive(self, primary: str, version: int, keys: list[str], confirmed_below: int) -> None:
        """Records a group on a replica, by its latest `version`. `confirmed_below` is the primary's `oldest`.

        A key belongs only to its latest group. That divides no unconfirmed transaction, because every later
        group has all of its keys or none.

        Confirmed groups pile up behind one that a full replica keeps refusing. That one is sent again and
        again, so the least recently received are forgotten at the memory limit.
        """
        latest = self._received.setdefault(primary, OrderedDict())
        self._count(0, _size(list({key for key in keys if key not in latest})))
        for key in keys:
            latest[key] = max(version, latest.pop(key, 0))
        while latest and next(iter(latest.values())) < confirmed_below:
            self._forget(latest, next(iter(latest)))
        while self._received_bytes > 2 * MAX_UNCONFIRMED_BYTES:
            largest = max(self._received.values(), key=len)
            self._forget(largest, next(iter(largest)))

    def release(self, primary: str, changes: Sequence[Change]) -> None:
        """Forgets the keys that their primary has since written outside any group."""
        if latest := self._received.get(primary):
            for change in changes:
                if change.group is None and latest.get(change.key, change.version) < change.version:
                    self._forget(latest, change.key)

    def _forget(self, latest: OrderedDict[str, int], key: str) -> None:
        del latest[key]
        self._count(0, -_size([key]))

    def term_began(self, primary_of: Callable[[str], str | None]) -> None:
        """Assigns each group to its keys' new primary, or forgets it if `primary_of` returns None.

        A group is divided if its keys are no longer together, because their holders may now differ.
        """
        known: list[tuple[int, list[str]]] = []
        for key in list(self.by_key):
            if key in self.by_key:
                group = self.group_of(key)
                known.append((max(group.versions), group.keys))
                self.confirm(group)
        for latest in self._received.values():
            by_version: dict[int, list[str]] = {}
            for key, version in latest.items():
                by_version.setdefault(version, []).append(key)
            known.extend(by_version.items())
        self._received = {}
        self._count(0, -self._received_bytes)
        parts = [(version, part) for version, keys in known for part in self._colocation.split(keys)]
        for version, keys in sorted(parts):
            primary = primary_of(keys[0])
            if primary == self._node_id:
                self.add(version, keys)
            elif primary is not None:
                self.receive(primary, version, keys, 0)


def _size(keys: list[str]) -> int:
    return sum([KEY_BYTES + text_bytes(key) for key in keys])
