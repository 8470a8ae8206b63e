"""Decides what a starting node must know about its seeds.

A seed that does not respond may be serving behind a partition. So a node that finds no cluster waits for
`join_timeout_seconds`. If it then founds one, that is a minority until it has met its seeds: it lists
its writes, and yields to the earlier cluster. Nodes that all restart without a silent seed are a minority
too, whatever their votes, so that they get its entries.

Journaled entries and strict ones on disks cannot be merged. So a cluster that has them is founded by all
seeds, however long that takes. The seeds of a StatefulSet omit pods without an address, so its initial pods
count too, like Elasticsearch's `cluster.initial_master_nodes`.

A silent seed does not count if it has lost its vote before. Without a `data_dir` or strict keys, a closed
port counts as a response.

So a node without either that starts behind a firewall that rejects packets founds its own cluster. In the
merge the later write wins, even for a counter or a lock. If all nodes start with empty folders, they found a
new cluster. Strict namespaces may also begin anew if no remaining disk has been in use since the cluster
first had three failure domains.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Status, Vote
from cacheservice.node.namespaces import Guarantee
from cacheservice.node.succession.succession import Survey
from cacheservice.ring import shared_ring


async def _no_seeds(_node_ids: Collection[str], _or_closed: bool) -> list[str]:
    return []


class SeedCheck:
    """The seeds that this process has yet to meet. They matter until it has been in a majority."""

    def __init__(self) -> None:
        self.find_missing: Callable[[Collection[str], bool], Awaitable[list[str]]] = _no_seeds
        """Returns the seeds that are not among the given nodes. The flag includes those with closed ports."""
        self.find_addresses: Callable[[], Mapping[str, str]] = dict
        """Returns the address of each known node."""
        self.initial_pods: tuple[str, ...] = ()
        """The nodes that a starting cluster waits for even if the seeds omit them."""
        self.silent: list[str] = []
        """The seeds and pods that were missing at the last check."""
        self.are_met = False
        self.has_had_majority = False

    def joined_majority(self) -> None:
        self.silent, self.are_met, self.has_had_majority = [], True, True

    def addresses(self, own: Status, node_ids: Collection[str]) -> Mapping[str, str]:
        """Returns `Survey.addresses`; none while a silent seed may be standing in for a missing pod."""
        is_moot = self.has_had_majority or missing_pods(self.initial_pods, node_ids, own)
        return {} if is_moot else self.find_addresses()

    async def check(self, own: Status, node_ids: Collection[str], known: Configuration) -> None:
        """Updates `silent` with the seeds that are not among `node_ids`."""
        # After a restart of a known cluster, only the seeds that may be serving count.
        is_founding = not (known.term and known.volatile.majority_term)
        silent = await self.find_missing(node_ids, is_founding and awaits_closed_ports(own))
        if is_founding:
            silent = silent or missing_pods(self.initial_pods, node_ids, own)
        if not self.has_had_majority:
            self.silent, self.are_met = silent, not silent


def knows_cluster(statuses: Mapping[str, Status]) -> bool:
    """Whether one of the nodes runs in a cluster, or has its vote on a disk."""
    return Survey(statuses).latest().term > 0


def needs_all_seeds(status: Status) -> bool:
    """Whether the node founds no cluster without its seeds."""
    return Guarantee.VOLATILE not in status.guarantees or (
        status.disk != status.process and len(status.guarantees) > 1
    )


def awaits_closed_ports(status: Status) -> bool:
    """Whether even seeds that refuse connections count as missing.

    Their disks may know a cluster. And strict keys do not rely on a closed port, which a firewall can feign.
    """
    return status.disk != status.process or status.guarantees != {Guarantee.VOLATILE}


def missing_pods(initial_pods: Sequence[str], present: Collection[str], status: Status) -> list[str]:
    """Returns the initial pods that the node still has to meet."""
    # Unless the node needs all seeds, it waits only for pod 0, which exists in a StatefulSet of any size.
    needed = initial_pods if needs_all_seeds(status) else initial_pods[:1]
    return [each for each in needed if each not in present]


def foreign_nodes(node_id: str, statuses: Mapping[str, Status]) -> list[str]:
    """Returns the nodes of separately founded clusters that keep a starting node out of the ring.

    A second cluster is founded when all nodes start without their volumes. Merging the two would discard the
    journaled and strict writes of one, so an operator must choose. A cluster that runs may still be rejoined.
    """
    own = statuses[node_id].vote
    foreign = sorted(each for each, status in statuses.items() if _are_in_conflict(own, status.vote))
    running = {each for each, status in statuses.items() if status.ring_member and status.vote.accepted.term}
    return foreign if running.issubset(foreign) else []


def _are_in_conflict(*votes: Vote) -> bool:
    """Whether two votes are of different clusters, of which neither yields; see `Survey.accepted`."""
    if not all(map(_may_have_served, votes)):
        return False
    earlier, later = sorted((vote.accepted for vote in votes), key=lambda each: each.volatile.forks[0])
    return (
        earlier.volatile.forks[0] != later.volatile.forks[0]
        and later.volatile.majority_term > 0
        and (earlier.needs_disks or later.needs_disks)
        and shared_ring(later.target).failure_domain_count > 1
    )


def _may_have_served(vote: Vote) -> bool:
    """Whether the vote shows more than an unfinished proposal to found a cluster."""
    accepted = vote.accepted
    return accepted.term > 0 and (vote.is_committed or accepted.first_version > accepted.volatile.forks[0])
