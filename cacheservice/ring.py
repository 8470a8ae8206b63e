"""Consistent hashing with virtual nodes, which determines the nodes that hold a key.

Karger et al., "Consistent Hashing and Random Trees", STOC 1997. The ring depends on the members alone, so all
nodes and clients that know the same members compute the same ring. Token j of a node is xxh3_64 of
"{node_id}#{j}". The position of a key is xxh3_64 of its hash tag, or of the whole key if it has none. All
keys of a *colocated* namespace have the position of its name instead.

The number of tokens for each unit of weight, the replication factor and the colocated namespaces are
attributes of each member, so that they can be changed node by node. The highest replication factor among the
members applies, and a namespace is colocated if any member says so.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from cacheservice.keys import DATABASE_0, is_in_database_0

DEFAULT_VIRTUAL_NODES = 256
DEFAULT_REPLICATION_FACTOR = 2
SLOTS = 1 << 14
"""Number of equal parts of the hash space. Most have the same owners throughout."""
SLOT_SHIFT: Final = 64 - 14
_MAX_GROUPS = 1 << 16
_digest: Final[Callable[[bytes], bytes]] = xxh3_64_digest
_UNRESOLVED: Final = 0
_MIXED: Final = 1
NOT_COLOCATED: Final[frozenset[str]] = frozenset()


@dataclass(frozen=True, slots=True, order=True)
class RingMember:
    """A node in the ring. `weight` (1 to 100) multiplies its number of virtual nodes.

    Nodes in the same `failure_domain` fail together, so they never hold the same key. A node without one is a
    failure domain of its own. A member without `virtual_nodes` or `replication_factor` has the ring's.
    """

    node_id: str
    zone: str = ""
    weight: int = 1
    failure_domain: str = ""
    virtual_nodes: int = 0
    replication_factor: int = 0
    colocated: tuple[str, ...] = ()


class _Table:
    """Owners by slot of the hash space, which mostly replaces the binary search for a token.

    There are far more slots than tokens, so most slots have the same owners throughout. `slots` contains
    small numbers that are indexes of `groups`, so that it fits into the processor's cache.
    """

    def __init__(self, tokens: int) -> None:
        self.slots = array("H", bytes(2 * SLOTS))
        """Index into `groups` for each slot; or _UNRESOLVED, or _MIXED if a token lies within the slot."""
        self.by_token: list[tuple[str, ...] | None] = [None] * tokens
        """Owners of the keys that belong to each token; filled on demand."""
        self.groups: list[tuple[str, ...]] = [(), ()]
        self._numbers: dict[tuple[str, ...], int] = {}

    def owners_at(self, slot: int) -> tuple[str, ...]:
        """Returns the owners of all keys in the slot; none if they differ, or are not known yet."""
        return self.groups[self.slots[slot]]

    def number(self, group: tuple[str, ...]) -> int:
        found = self._numbers.get(group)
        if found is None:
            if len(self.groups) == _MAX_GROUPS:
                return _MIXED
            found = self._numbers[group] = len(self.groups)
            self.groups.append(group)
        return found


class Ring:
    """An immutable ring of `members`, whose node ids must be distinct.

    `epoch` identifies the ring: a uint64 hash of the members and their settings. Only the empty ring has 0.
    A replication factor that all members share is not hashed: changing it restarts every process, so no
    process is a member of two rings that differ only in that factor.
    """

    def __init__(
        self,
        members: Iterable[RingMember],
        virtual_nodes: int = DEFAULT_VIRTUAL_NODES,
        replication_factor: int = DEFAULT_REPLICATION_FACTOR,
    ) -> None:
        if virtual_nodes < 1:
            raise ValueError(f"virtual_nodes must be at least 1, got {virtual_nodes}")
        self.members = tuple(sorted(members))
        if len({member.node_id for member in self.members}) < len(self.members):
            raise ValueError("the members' node ids must be distinct")
        stated = [
            (member.virtual_nodes or virtual_nodes, member.replication_factor or replication_factor)
            for member in self.members
        ]
        self.virtual_nodes = max((count for count, _ in stated), default=virtual_nodes)
        """Virtual nodes per unit of weight; the highest value if the members differ."""
        self.replication_factor = max((factor for _, factor in stated), default=replication_factor)
        """How many nodes hold each key, if there are as many failure domains."""
        self.colocated = frozenset([name for member in self.members for name in member.colocated])
        """The namespaces whose keys all have the same owners. DATABASE_0 stands for that database's keys."""
        self.epoch = _epoch(self.members, stated, self.colocated)
        points = sorted(
            (xxh3_64_intdigest(f"{member.node_id}#{j}".encode()), index)
            for index, member in enumerate(self.members)
            for j in range(member.weight * stated[index][0])
        )
        self._tokens = [token for token, _ in points]
        self._indices = [index for _, index in points]
        self._domains: list[str | int] = [
            member.failure_domain or index for index, member in enumerate(self.members)
        ]
        self.failure_domain_count = len(set(self._domains))
        """Number of distinct failure domains, which is the maximum number of nodes that can hold a key."""
        self._tables: dict[int, _Table] = {}

    @property
    def replicas_missing(self) -> int:
        """Number of copies that each entry lacks, because there are too few failure domains."""
        return max(0, self.replication_factor - self.failure_domain_count)

    def owners(self, key: str, count: int) -> tuple[str, ...]:
        """Returns the ids of the `count` nodes that hold `key`, the primary first.

        These are the first nodes in distinct failure domains, clockwise from the key; fewer if there are not
        enough. After the primary, nodes in zones that are not used yet come before others.
        """
        table = self._tables.get(count) or self._table(count)
        return table.owners_at(slot_of(key, self.colocated)) or self._resolve(table, key, count)

    def owns(self, node_id: str, keys: Collection[str]) -> bool:
        """Whether the node is the primary of all the keys."""
        return self.holds(node_id, keys, 1)

    def holds(self, node_id: str, keys: Collection[str], count: int) -> bool:
        """Whether the node is among the `count` nodes that hold each of the keys."""
        if keys and len(self.members) == self.failure_domain_count <= count:
            # Every member holds every key, for example while one of three nodes is down.
            return any(member.node_id == node_id for member in self.members)
        table = self._tables.get(count) or self._table(count)
        for key in keys:
            owners = table.owners_at(slot_of(key, self.colocated)) or self._resolve(table, key, count)
            if node_id not in owners:
                return False
        return True

    def owner_lists(self, count: int) -> set[tuple[str, ...]]:
        """Returns every result that `owners` can have for this count."""
        by_token = (self._tables.get(count) or self._table(count)).by_token
        for start, found in enumerate(by_token):
            by_token[start] = found or self._walk(start, count)
        return {owners for owners in by_token if owners}

    def arc_at(self, position: int, count: int) -> tuple[tuple[str, ...], int]:
        """Returns the owners of the keys at a position, and the next token; 2**64 after the last one."""
        if not self._tokens:
            return (), 1 << 64
        by_token = (self._tables.get(count) or self._table(count)).by_token
        start = self._start(position)
        owners = by_token[start] = by_token[start] or self._walk(start, count)
        return owners, self._tokens[start] if self._tokens[start] > position else 1 << 64

    def _table(self, count: int) -> _Table:
        table = self._tables[count] = _Table(len(self._tokens))
        return table

    def _start(self, position: int) -> int:
        """Index of the token that keys at this position belong to."""
        return bisect_right(self._tokens, position) % len(self._tokens)

    def _resolve(self, table: _Table, key: str, count: int) -> tuple[str, ...]:
        """Finds the key's owners by binary search, and caches them if its whole hash slot shares them."""
        if not self._tokens:
            return ()
        position = position_of(key, self.colocated)
        start = self._start(position)
        found = table.by_token[start]
        if found is None:
            found = table.by_token[start] = self._walk(start, count)
        slot = position >> SLOT_SHIFT
        if table.slots[slot] == _UNRESOLVED:
            is_within = bisect_left(self._tokens, slot << SLOT_SHIFT) < bisect_left(
                self._tokens, (slot + 1) << SLOT_SHIFT
            )
            table.slots[slot] = _MIXED if is_within else table.number(found)
        return found

    def _walk(self, start: int, count: int) -> tuple[str, ...]:
        seen: set[int] = set()
        chosen: list[int] = []
        passed_over: list[int] = []
        zones: set[str] = set()
        domains: set[str | int] = set()
        limit = min(count, self.failure_domain_count)
        for token in range(start - len(self._indices), start):
            index = self._indices[token]
            if index in seen:
                continue
            seen.add(index)
            member, domain = self.members[index], self._domains[index]
            if member.zone and member.zone in zones:
                passed_over.append(index)
            elif domain not in domains:
                chosen.append(index)
                zones.add(member.zone)
                domains.add(domain)
            if len(chosen) == limit or len(seen) == len(self.members):
                break
        for index in passed_over:
            domain = self._domains[index]
            if domain not in domains:
                chosen.append(index)
                domains.add(domain)
        return tuple(self.members[index].node_id for index in chosen[:count])

    def among(self, node_ids: Collection[str]) -> Ring:
        """Returns the ring of the members with these ids, in which keys keep their positions."""
        members = [each for each in self.members if each.node_id in node_ids]
        if members and not self.colocated.issubset([name for each in members for name in each.colocated]):
            members[0] = replace(members[0], colocated=tuple(sorted(self.colocated)))
        return shared_ring(tuple(members))

    def shares(self) -> dict[str, float]:
        """Share of the hash space that each node owns; the shares add up to 1."""
        shares = dict.fromkeys((member.node_id for member in self.members), 0.0)
        previous = self._tokens[-1] - 2**64 if self._tokens else 0
        for token, index in zip(self._tokens, self._indices, strict=True):
            shares[self.members[index].node_id] += (token - previous) / 2**64
            previous = token
        return shares


@lru_cache(maxsize=8)
def _cached_ring(members: tuple[RingMember, ...]) -> Ring:
    return Ring(members)


def shared_ring(members: tuple[RingMember, ...]) -> Ring:
    """Returns the ring of these sorted members, reusing a recent one with its cache of owners."""
    return _cached_ring(members)


def position_of(key: str, colocated: frozenset[str] = NOT_COLOCATED) -> int:
    """Returns the key's position in every ring with these colocated namespaces, from 0 to 2**64 - 1."""
    return xxh3_64_intdigest(placement_tag(key, colocated).encode())


def position_bytes(key: bytes) -> bytes:
    """Returns the position of a key in UTF-8 as 8 bytes, the most significant first; without colocation."""
    return xxh3_64_digest(hash_tag(key.decode()).encode() if ord("{") in key else key)


def slot_of(key: str, colocated: frozenset[str]) -> int:
    """Returns the slot of the hash space that the key is in, from 0 to SLOTS - 1."""
    # The first 14 bits of the position. An integer with all 64 takes longer, and is hardly ever needed.
    digest = _digest((placement_tag(key, colocated) if colocated or "{" in key else key).encode())
    return digest[0] << 6 | digest[1] >> 2


def placement_tag(key: str, colocated: frozenset[str]) -> str:
    """Returns the text whose hash is the key's position: its colocated namespace, or else its hash tag."""
    if colocated and (name := colocated_in(key, colocated)):
        return name
    return hash_tag(key) if "{" in key else key


def colocated_in(key: str, colocated: frozenset[str]) -> str:
    """Returns the key's namespace among these, or "". Database 0 includes the namespaces within it."""
    if DATABASE_0 in colocated and is_in_database_0(key):
        return DATABASE_0
    colon = key.find(":")
    name = key[:colon] if colon > 0 else ""
    return name if name in colocated else ""


def hash_tag(key: str) -> str:
    """Returns the text in the first {...} of `key`; the whole key if there is none or it is empty."""
    opening = key.find("{")
    if opening == -1:
        return key
    closing = key.find("}", opening + 1)
    return key[opening + 1 : closing] if closing > opening + 1 else key


def _epoch(members: tuple[RingMember, ...], stated: list[tuple[int, int]], colocated: frozenset[str]) -> int:
    """Hashes the members into the ring's epoch; 0 for an empty ring.

    `stated` has the number of virtual nodes and the replication factor of each member.
    """
    if not members:
        return 0
    described = [
        f"{len(m.node_id)}:{m.node_id}{len(m.zone)}:{m.zone}{m.weight}"
        + (f",{len(m.failure_domain)}:{m.failure_domain}" if m.failure_domain else "")
        for m in members
    ]
    common = f"{stated[0][0]}" if len(set(stated)) == 1 else f"{stated}"
    common += "".join([f",{len(name)}:{name}" for name in sorted(colocated)])
    return xxh3_64_intdigest(f"{common};{';'.join(described)}".encode()) or 1
