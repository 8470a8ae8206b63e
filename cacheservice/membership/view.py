"""Table of all members that a node knows, including itself."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator
from itertools import chain, islice
from random import Random

from xxhash import xxh3_64_intdigest

from cacheservice.membership.member import Member, State


class MemberTable:
    """Members by node id, indexed for random sampling and successor lookup.

    `digest` is a hash of all reachable members; it is the same for equal views, whatever their history.
    """

    def __init__(self, local: Member, max_members: int, max_departed: int) -> None:
        self._max_members = max_members
        self._max_departed = max_departed
        self._members: dict[str, Member] = {}
        self._ordered: tuple[Member, ...] = ()
        self._local_id = local.node_id
        self._peers: list[str] = []
        self._peer_index: dict[str, int] = {}
        self._circle: list[tuple[int, str]] = []
        """Peers, ordered by the hash of their ids."""
        self._local_hash = _hash(local.node_id)
        self._departed: dict[str, None] = {}
        """Node ids of members that died or left, the latest last."""
        self.digest = 0
        self.put(local)

    @property
    def local(self) -> Member:
        return self._members[self._local_id]

    @property
    def members(self) -> tuple[Member, ...]:
        """All members, ordered by node id, including those that died or left."""
        self._ordered = self._ordered or tuple(map(self._members.__getitem__, sorted(self._members)))
        return self._ordered

    @property
    def peer_count(self) -> int:
        """Number of other members that are reachable."""
        return len(self._peers)

    def get(self, node_id: str) -> Member | None:
        return self._members.get(node_id)

    def has_room_for(self, member: Member) -> bool:
        """Whether there is room for a member that is not known yet."""
        if member.is_reachable:
            return len(self._peers) + 1 < self._max_members
        return len(self._departed) < self._max_departed

    def put(self, member: Member) -> None:
        """Adds a member, or replaces its record."""
        before = self._members.get(member.node_id)
        self._members[member.node_id], self._ordered = member, ()
        if before is not None and before.is_reachable:
            self.digest ^= _digest(before)
        if member.is_reachable:
            self.digest ^= _digest(member)
            self._departed.pop(member.node_id, None)
        if member.node_id == self._local_id:
            return
        is_peer = member.node_id in self._peer_index
        if member.is_reachable and not is_peer:
            self._add_peer(member.node_id)
        elif not member.is_reachable:
            if is_peer:
                self._remove_peer(member.node_id)
            self._departed.setdefault(member.node_id)
            if len(self._departed) > self._max_departed:
                oldest = next(iter(self._departed))
                del self._departed[oldest], self._members[oldest]

    def peers(self) -> Iterator[Member]:
        """Iterates over the other members that are reachable."""
        return (self._members[node_id] for node_id in self._peers)

    def dead(self) -> list[Member]:
        """Returns the members that died, the latest last."""
        departed = (self._members[node_id] for node_id in self._departed)
        return [member for member in departed if member.state is State.DEAD]

    def sample(
        self, rng: Random, count: int, accepts: Callable[[Member], bool] = lambda _: True
    ) -> list[Member]:
        """Returns up to `count` distinct random peers for which `accepts` returns True."""
        peers = self._peers
        if 3 * count < len(peers):
            # This nearly always finds enough, without looking at all peers.
            drawn = [self._members[node_id] for node_id in rng.sample(peers, 3 * count)]
            found = [member for member in drawn if accepts(member)]
            if len(found) >= count:
                return found[:count]
        suitable = [member for member in self.peers() if accepts(member)]
        return rng.sample(suitable, min(count, len(suitable)))

    def successor(self) -> Member | None:
        """Returns the next ALIVE peer after this node in the circular order of node id hashes, if any."""
        index = bisect_right(self._circle, (self._local_hash, self._local_id))
        for _, node_id in chain(islice(self._circle, index, None), islice(self._circle, index)):
            member = self._members[node_id]
            if member.state is State.ALIVE:
                return member
        return None

    def _add_peer(self, node_id: str) -> None:
        self._peer_index[node_id] = len(self._peers)
        self._peers.append(node_id)
        insort(self._circle, (_hash(node_id), node_id))

    def _remove_peer(self, node_id: str) -> None:
        index = self._peer_index.pop(node_id)
        last = self._peers.pop()
        if last != node_id:
            self._peers[index] = last
            self._peer_index[last] = index
        del self._circle[bisect_left(self._circle, (_hash(node_id), node_id))]


def _hash(node_id: str) -> int:
    return xxh3_64_intdigest(node_id.encode())


def _digest(member: Member) -> int:
    described = "\0".join(
        (
            member.node_id,
            member.address,
            member.zone,
            member.version,
            f"{member.state:d} {member.phase:d} {member.weight} {member.epoch} {member.incarnation}",
            # Omitted if empty, as versions without failure domains do.
            *([member.failure_domain] if member.failure_domain else []),
        )
    )
    return xxh3_64_intdigest(described.encode())
