"""Decides whether a starting node must wait, so that no second cluster forms beside an unreachable one."""

from collections.abc import Collection, Mapping

from cacheservice.node.agreement.joining import (
    awaits_closed_ports,
    foreign_nodes,
    knows_cluster,
    missing_pods,
    needs_all_seeds,
)
from cacheservice.node.cluster.messages import Status
from cacheservice.node.node import Node
from cacheservice.persistence.inventory import format_list, unused_journaled_folders
from cacheservice.persistence.names import UnusableFiles
from cacheservice.persistence.threads import in_thread
from cacheservice.server.config import Settings
from cacheservice.server.peers.gossip import Gossip

_DOCS = "docs/consistency.md#when-a-starting-node-waits"
_FOLDER_DOCS = "docs/operations/persistence.md#starting-with-an-empty-folder"


async def reason_to_wait(settings: Settings, node: Node, gossip: Gossip, *, is_patient: bool) -> str:
    """Describes why a starting node must not enter the ring yet; empty if it may go on.

    `is_patient` is True during join_timeout_seconds. After that, see `needs_all_seeds` for who still waits.

    Raises UnusableFiles if no cluster is running, and data_dir has journaled entries that no node restores;
    or if the node's folder and other nodes belong to separately founded clusters with such entries.
    """
    members = {member.node_id for member in gossip.members if member.is_reachable}
    statuses = await node.agreement.statuses(members)
    _check_same_cluster(settings, node.node_id, statuses)
    is_running = any(status.vote.accepted.term and status.ring_member for status in statuses.values())
    # Nodes that share data_dir have locked their folders by the time they respond.
    unused = "" if is_running or node.agreement.vote.accepted.term else await _unused_folders(settings)
    own = statuses[node.node_id]
    needs_all = bool(unused) or needs_all_seeds(own)
    if not unused and (knows_cluster(statuses) or not (needs_all or is_patient)):
        return ""
    awaited = await gossip.silent_seeds(statuses, or_closed=awaits_closed_ports(own))
    pods = missing_pods(settings.initial_node_ids, statuses, own)
    if not needs_all:
        names = format_list(awaited or pods)
        return names and (
            f"this node waits some seconds for {names}, which may be serving already. "
            "Nothing needs to be done: it then starts anyway"
        )
    return _reason_to_wait_for_all(awaited or sorted(members - statuses.keys()), pods, unused)


def _check_same_cluster(settings: Settings, node_id: str, statuses: Mapping[str, Status]) -> None:
    """Raises UnusableFiles if joining a separately founded cluster would discard durable entries."""
    if foreign := foreign_nodes(node_id, statuses):
        raise UnusableFiles(
            f"cannot start, because the cluster of {', '.join(foreign)} was founded separately from that "
            f"of this node's folder in {settings.data_dir}, as when all nodes start without their volumes. "
            "Joining would discard journaled or strict entries. To keep this folder's cluster, stop those "
            "nodes and start them with their volumes of it. To keep theirs, move this folder out of data_dir "
            f"({_FOLDER_DOCS})"
        )


def _reason_to_wait_for_all(awaited: list[str], pods: list[str], unused: str) -> str:
    """Describes the nodes or pods that a node awaits without a time limit; empty if there are none.

    Raises UnusableFiles if no node is left to come that could use the folders which `unused` describes.
    """
    ending = f"{unused and f'. Also, {unused}'} ({_DOCS})"
    if awaited:
        return (
            f"this node waits for {format_list(awaited)}, which may be serving behind a network partition, "
            "or have newer data on disk. Start these nodes; if they are gone for good, "
            f"remove them from seeds{ending}"
        )
    if pods:
        return (
            f"this node waits for {format_list(pods)}, because pods that DNS omits may have newer data. "
            "Scale the StatefulSet up, or set initial_pods if it is to have no such pods. "
            f"If a pod cannot start because its volume is lost, delete its claim and the pod{ending}"
        )
    if unused:
        raise UnusableFiles(f"cannot start, because {unused} ({_FOLDER_DOCS})")
    return ""


async def missing_seeds(gossip: Gossip, node_ids: Collection[str], or_closed: bool) -> list[str]:
    """Returns the seeds that are silent or belong to other nodes than these; see `Agreement`."""
    return await gossip.silent_seeds(node_ids, or_closed=or_closed, or_running=True)


def addresses_of(gossip: Gossip) -> dict[str, str]:
    return {member.node_id: member.address for member in gossip.members}


async def _unused_folders(settings: Settings) -> str:
    """Describes the unused folders with journaled entries, and the remedy; empty if there are none."""
    if settings.data_dir is None or settings.skip_unusable_files:
        return ""
    found = await in_thread(unused_journaled_folders, settings.data_dir, settings.cluster_id)
    names = format_list(path for path in found if path.name != settings.node_id)
    return names and (
        f"no running node uses the journaled entries in {names}. Start with the earlier node_id, --workers "
        "and volume. To do without these entries, move the folders out of data_dir, or start once with "
        "--skip-unusable-files true"
    )
