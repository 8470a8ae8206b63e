"""Consistent hashing with virtual nodes, which determines the nodes that hold a key.

Karger et al., "Consistent Hashing and Random Trees", STOC 1997. The ring depends on the members alone, so all
nodes and clients that know the same members compute the same ring. Token j of a node is xxh3_64 of
"{node_id}#{j}". The position of a key is xxh3_64 of its hash tag, or of the whole key if it has none. All
keys of a *colocated* namespace have the position of its name instead.

The number of tokens for each unit of weight, the replication factor and the colocated namespaces are
attributes of each member, so that they can be changed node by node. The highest replication factor among the
members applies, and a namespace is colocated if any member says so.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import compress
from typing import Final

from xxhash import xxh3_64_digest, xxh3_64_intdigest

from cacheservice.keys import DATABASE_0, is_in_database_0

DEFAULT_VIRTUAL_NODES = 256
DEFAULT_REPLICATION_FACTOR = 2
SLOTS = 1 << 14
"""Number of equal parts of the hash space. Most have the same owners throughout."""
SLOT_SHIFT: Final = 64 - 14
STEP_TOKENS: Final = 4_096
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

    @property
    def domain(self) -> str:
        """Its failure domain, or else a name that cannot be mistaken for one."""
        return self.failure_domain or f"{self.node_id}\0"


shared_member: Final[Callable[..., RingMember]] = lru_cache(maxsize=4_096)(RingMember)
"""Like `RingMember`, but reuses objects, which makes rings cheap to decode and to compare."""


class _Circle:
    """The tokens of all nodes in order, and the node of each. Equal tokens are ordered by node id."""

    def __init__(self, counts: dict[str, int], tokens: list[int], node_ids: list[str]) -> None:
        self.counts = counts
        """The number of tokens of each node."""
        self.tokens = tokens
        self.node_ids = node_ids

    def index_of(self, token: int, node_id: str) -> int:
        """Returns where a node's token is, or belongs."""
        index = bisect_left(self.tokens, token)
        while index < len(self.tokens) and self.tokens[index] == token and self.node_ids[index] < node_id:
            index += 1
        return index

    def lacking(self, counts: dict[str, int]) -> dict[str, int]:
        return {each: count for each, count in counts.items() if self.counts.get(each) != count}

    def only(self, node_ids: Collection[str]) -> _Circle:
        """Returns the circle without any other nodes."""
        counts = {each: count for each, count in self.counts.items() if each in node_ids}
        if len(counts) == len(self.counts):
            return self
        kept = [each in counts for each in self.node_ids]
        return _Circle(counts, list(compress(self.tokens, kept)), list(compress(self.node_ids, kept)))

    def extended(self, counts: dict[str, int]) -> _Circle:
        """Returns the circle with these nodes too. Only their tokens are hashed and sorted."""
        if sum(counts.values()) > len(self.tokens):
            return _sorted_circle(self.counts | counts)
        old, new = self.only(self.counts.keys() - counts.keys()), _sorted_circle(counts)
        result, start = _Circle(old.counts | counts, [], []), 0
        for token, node_id in zip(new.tokens, new.node_ids, strict=True):
            end = old.index_of(token, node_id)
            result.tokens += old.tokens[start:end]
            result.tokens.append(token)
            result.node_ids += old.node_ids[start:end]
            result.node_ids.append(node_id)
            start = end
        result.tokens += old.tokens[start:]
        result.node_ids += old.node_ids[start:]
        return result


def _sorted_circle(counts: dict[str, int]) -> _Circle:
    suffixes = [b"#%d" % number for number in range(max(counts.values(), default=0))]
    tokens: list[int] = []
    node_ids: list[str] = []
    for node_id in sorted(counts):
        name = node_id.encode()
        tokens += [xxh3_64_intdigest(name + suffix) for suffix in suffixes[: counts[node_id]]]
        node_ids += [node_id] * counts[node_id]
    order = sorted(range(len(tokens)), key=tokens.__getitem__)
    return _Circle(counts, [tokens[index] for index in order], [node_ids[index] for index in order])


_NO_CIRCLE: Final = _Circle({}, [], [])
_known: Final = [_NO_CIRCLE]
"""The circle of the nodes of recent rings, from which each new ring takes its tokens."""


def _known_with(counts: dict[str, int], ring: Collection[str]) -> _Circle:
    """Adds nodes of a ring to the known circle. Drops all others first, if they outnumber the ring's."""
    known = _known[0]  # Read once, because clients in other threads may replace it.
    if lacking := known.lacking(counts):
        kept = known.only(ring) if len(known.counts) > 2 * len(ring) else known
        known = _known[0] = kept.extended(lacking)
    return known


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

    The first lookup places the tokens, so a ring costs little if it is replaced before any key needs it.
    """

    def __init__(
        self,
        members: Iterable[RingMember],
        virtual_nodes: int = DEFAULT_VIRTUAL_NODES,
        replication_factor: int = DEFAULT_REPLICATION_FACTOR,
    ) -> None:
        if virtual_nodes < 1:
            raise ValueError(f"virtual_nodes must be at least 1, got {virtual_nodes}")
        self.members = tuple(sorted(members, key=lambda member: member.node_id))
        self.by_id = {member.node_id: member for member in self.members}
        if len(self.by_id) < len(self.members):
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
        self._counts = {
            member.node_id: member.weight * stated[index][0] for index, member in enumerate(self.members)
        }
        self._circle = _NO_CIRCLE
        self._domains = {member.node_id: member.domain for member in self.members}
        self._zones = {member.node_id: member.zone for member in self.members}
        self._zone_count = len({zone or (self._domains[each],) for each, zone in self._zones.items()})
        """Number of zones. A failure domain without one is a zone of its own."""
        self.failure_domain_count = len(set(self._domains.values()))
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
            return node_id in self.by_id
        table = self._tables.get(count) or self._table(count)
        for key in keys:
            owners = table.owners_at(slot_of(key, self.colocated)) or self._resolve(table, key, count)
            if node_id not in owners:
                return False
        return True

    def owner_lists(self, count: int) -> set[tuple[str, ...]]:
        """Returns every result that `owners` can have for this count. Too slow for a node's event loop."""
        return set(self.owners_among(self.by_id, count))

    def owners_among(self, node_ids: Collection[str], count: int) -> Iterator[tuple[str, ...]]:
        """Yields the owners of each arc that only these members hold, clockwise."""
        for owners, _, _ in self.arcs_among(node_ids, count):
            yield owners

    def arcs_among(self, node_ids: Collection[str], count: int) -> Iterator[tuple[tuple[str, ...], int, int]]:
        """Like `owners_among`, with each arc's first position and its end. One that spans 0 comes as two."""
        among = frozenset(node_ids)
        if not among or not self._may_hold_alone(among, count):
            return
        by_token = (self._tables.get(count) or self._table(count)).by_token
        for start in compress(range(len(by_token)), map(among.__contains__, self._circle.node_ids)):
            owners = by_token[start] = by_token[start] or self._walk(start, count)
            if among.issuperset(owners):
                tokens = self._circle.tokens
                yield owners, tokens[start - 1] if start else 0, tokens[start]
                if not start:
                    yield owners, tokens[-1], 1 << 64

    def _may_hold_alone(self, node_ids: frozenset[str], count: int) -> bool:
        """False if each key has another owner, as it has for the nodes of one machine or zone."""
        domains, zones = {self._domains[each] for each in node_ids}, {self._zones[each] for each in node_ids}
        if len(domains) < min(count, self.failure_domain_count):
            return False
        if "" in zones or len(zones) >= count:
            return True
        return all(zone in zones or self._domains[each] in domains for each, zone in self._zones.items())

    def arc_at(self, position: int, count: int) -> tuple[tuple[str, ...], int]:
        """Returns the owners of the keys at a position, and the next token; 2**64 after the last one."""
        by_token = (self._tables.get(count) or self._table(count)).by_token
        if not by_token:
            return (), 1 << 64
        start = self._start(position)
        owners = by_token[start] = by_token[start] or self._walk(start, count)
        token = self._circle.tokens[start]
        return owners, token if token > position else 1 << 64

    def preparation(self) -> Iterator[bool]:
        """Places about STEP_TOKENS new tokens in each step, until the first lookup has at most that left.

        Without it, that lookup blocks an event loop for long if many members are new to the process.
        """
        some: dict[str, int] = {}
        for node_id, count in _known[0].lacking(self._counts if self._circle is _NO_CIRCLE else {}).items():
            if sum(some.values()) >= STEP_TOKENS:
                _known_with(some, self._counts)
                some = {}
                yield True
            some[node_id] = count

    def _placed(self) -> _Circle:
        if self._circle is _NO_CIRCLE and self.members:
            self._circle = _known_with(self._counts, self._counts).only(self._counts)
        return self._circle

    def _table(self, count: int) -> _Table:
        table = self._tables[count] = _Table(len(self._placed().tokens))
        return table

    def _start(self, position: int) -> int:
        """Index of the token that keys at this position belong to."""
        return bisect_right(self._circle.tokens, position) % len(self._circle.tokens)

    def _resolve(self, table: _Table, key: str, count: int) -> tuple[str, ...]:
        """Finds the key's owners by binary search, and caches them if its whole hash slot shares them."""
        tokens = self._circle.tokens
        if not tokens:
            return ()
        position = position_of(key, self.colocated)
        start = self._start(position)
        found = table.by_token[start]
        if found is None:
            found = table.by_token[start] = self._walk(start, count)
        slot = position >> SLOT_SHIFT
        if table.slots[slot] == _UNRESOLVED:
            is_within = bisect_left(tokens, slot << SLOT_SHIFT) < bisect_left(
                tokens, (slot + 1) << SLOT_SHIFT
            )
            table.slots[slot] = _MIXED if is_within else table.number(found)
        return found

    def _walk(self, start: int, count: int) -> tuple[str, ...]:
        node_ids = self._circle.node_ids
        seen: set[str] = set()
        chosen: list[str] = []
        passed_over: dict[str, str] = {}
        zones: set[str] = set()
        domains: set[str] = set()
        limit = min(count, self.failure_domain_count)
        for token in range(start - len(node_ids), start):
            node_id = node_ids[token]
            seen.add(node_id)
            zone, domain = self._zones[node_id], self._domains[node_id]
            if domain in domains:
                pass
            elif zone and zone in zones:
                passed_over.setdefault(domain, node_id)
            else:
                chosen.append(node_id)
                zones.add(zone)
                domains.add(domain)
                passed_over.pop(domain, None)
            # Once each zone has a copy, no later node comes before those that were passed over.
            found = len(chosen) + (len(passed_over) if len(chosen) == self._zone_count else 0)
            if found >= limit or len(seen) == len(self.members):
                break
        chosen.extend(passed_over.values())
        return tuple(chosen[:count])

    def among(self, node_ids: Collection[str]) -> Ring:
        """Returns the ring of the members with these ids, in which keys keep their positions."""
        members = [each for each in self.members if each.node_id in node_ids]
        if members and not self.colocated.issubset([name for each in members for name in each.colocated]):
            members[0] = replace(members[0], colocated=tuple(sorted(self.colocated)))
        return shared_ring(tuple(members))

    def shares(self) -> dict[str, float]:
        """Share of the hash space that each node owns; the shares add up to 1."""
        circle, lengths = self._placed(), dict.fromkeys(self.by_id, 0)
        previous = circle.tokens[-1] - 2**64 if circle.tokens else 0
        for token, node_id in zip(circle.tokens, circle.node_ids, strict=True):
            lengths[node_id] += token - previous
            previous = token
        return {node_id: length / 2**64 for node_id, length in lengths.items()}

    def share_of(self, node_id: str) -> float:
        """Returns one node's share, from its own tokens alone; 0 if it is no member."""
        if node_id not in self.by_id:
            return 0.0
        circle, length = self._placed(), 0
        for token in set(_sorted_circle({node_id: self._counts[node_id]}).tokens):
            index = circle.index_of(token, node_id)
            length += token - circle.tokens[index - 1] + (0 if index else 2**64)
        return length / 2**64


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
