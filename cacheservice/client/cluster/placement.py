"""Which nodes hold a key, computed by the client from the cluster's members."""

from collections.abc import Iterator
from functools import lru_cache

from cacheservice.keys import namespace_of
from cacheservice.ring import Ring, RingMember
from cacheservice.v1.cluster_pb2 import (
    MEMBER_PHASE_SERVING,
    MEMBER_PHASE_WARMING,
    MEMBER_STATE_ALIVE,
    MEMBER_STATE_DEAD,
    MEMBER_STATE_SUSPECT,
    MEMBER_STATE_WARMING,
    KeySet,
    Member,
    Topology,
)

_ALIVE = (MEMBER_STATE_ALIVE, MEMBER_STATE_WARMING)
_IN_RING = frozenset((*_ALIVE, MEMBER_STATE_SUSPECT))
_PHASES_IN_RING = frozenset((MEMBER_PHASE_WARMING, MEMBER_PHASE_SERVING))


def is_in_ring(member: Member) -> bool:
    return member.state in _IN_RING and member.phase in _PHASES_IN_RING


def is_among(key: str, keys: KeySet) -> bool:
    return keys.by_default != (namespace_of(key) in keys.exceptions)


def ring_of(topology: Topology) -> Ring:
    """The ring of the members that own keys."""
    members = frozenset(
        RingMember(
            m.node_id,
            m.zone,
            m.weight,
            m.failure_domain,
            m.virtual_nodes,
            m.replication_factor,
            tuple(m.colocated),
        )
        for m in topology.members
        if is_in_ring(m)
    )
    return _shared_ring(members, topology.virtual_nodes, topology.replication_factor)


def preparation_of(topology: Topology) -> Iterator[bool]:
    """Returns `Ring.preparation`; no steps for an invalid topology, which `Placement` refuses."""
    try:
        return ring_of(topology).preparation()
    except ValueError:
        return iter(())


@lru_cache(maxsize=4)
def _shared_ring(members: frozenset[RingMember], virtual_nodes: int, replication_factor: int) -> Ring:
    """Building a ring takes milliseconds. Most topologies, and the clients of a process, have the same."""
    return Ring(members, virtual_nodes, replication_factor)


class Placement:
    """The ring and the addresses of its members, for a client in `zone`. Immutable.

    Raises ValueError if the client computes another ring than the node that sent `topology`.
    """

    def __init__(self, topology: Topology, zone: str = "") -> None:
        members = list(filter(is_in_ring, topology.members))
        if not members:
            raise ValueError("the topology has no members in the ring")
        self.topology = topology
        self.ring = ring_of(topology)
        if self.ring.epoch != topology.ring_epoch:
            raise ValueError("the node computes a different ring from the same members")
        self.dead = frozenset(
            member.address for member in topology.members if member.state == MEMBER_STATE_DEAD
        ).difference(member.address for member in members)
        """Addresses of nodes that are considered dead."""
        self.epoch = self.ring.epoch
        self.copies = self.ring.replication_factor
        """Number of nodes that hold a key."""
        waiting = topology.near_cache_keys
        self._waits_by_default, self._exceptions = waiting.by_default, frozenset(waiting.exceptions)
        self.has_near_caches = self._waits_by_default or len(self._exceptions) > 0
        self._address = {member.node_id: member.address for member in members}
        self._suspects = frozenset(member.node_id for member in members if member.state not in _ALIVE)
        self._same_zone = frozenset(
            member.address for member in members if zone and member.zone == zone and member.state in _ALIVE
        )
        self._owner_addresses: dict[tuple[str, ...], tuple[str, ...]] = {}

    @property
    def addresses(self) -> list[str]:
        """Addresses of all members in the ring."""
        return list(self._address.values())

    @property
    def is_one_node(self) -> bool:
        """Whether a single node holds all keys."""
        return len(self._address) == 1

    def address_of(self, node_id: str) -> str | None:
        """Returns the address of a member of the ring; None for any other node."""
        return self._address.get(node_id)

    def waiting_namespace(self, key: str) -> str | None:
        """Returns the key's namespace if its writes may wait for near caches."""
        name = namespace_of(key)
        return name if self._waits_by_default != (name in self._exceptions) else None

    def owners(self, key: str) -> tuple[str, ...]:
        """Addresses of the nodes that hold the key, in the order in which to ask them.

        Nodes that are suspected to have failed are last.
        """
        node_ids = self.ring.owners(key, self.copies)
        found = self._owner_addresses.get(node_ids)
        if found is None:
            in_order = sorted(node_ids, key=lambda node_id: node_id in self._suspects)
            found = self._owner_addresses[node_ids] = tuple(self._address[node_id] for node_id in in_order)
        return found

    def nearest(self, key: str) -> str:
        """Returns the address of a healthy owner in the client's zone, or else of the preferred owner."""
        owners = self.owners(key)
        return next((address for address in owners if address in self._same_zone), owners[0])
