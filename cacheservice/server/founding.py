"""Keeps a starting node from serving apart from a cluster that is out of reach."""

from __future__ import annotations

from cacheservice.node.node import Node
from cacheservice.node.shard.namespaces import Guarantee
from cacheservice.persistence.files import UnusableFiles, format_list, unused_journaled_folders
from cacheservice.persistence.threads import in_thread
from cacheservice.server.config import Settings
from cacheservice.server.peers.gossip import Gossip

_DOCS = "docs/operations/persistence.md#starting-with-an-empty-folder"


async def reason_to_wait(settings: Settings, node: Node, gossip: Gossip) -> str:
    """Describes why a starting node cannot tell yet whether its cluster exists; empty if it may go on.

    Raises UnusableFiles if no cluster is running, and data_dir has journaled entries that no node restores.
    """
    is_volatile = node.shard.namespaces.guarantees == {Guarantee.VOLATILE}
    if node.agreement.vote.accepted.term or (is_volatile and not await _unused_folders(settings)):
        return await _reason_to_suspect_partition(node, gossip)
    members = {member.node_id for member in gossip.members if member.is_reachable}
    statuses = await node.agreement.statuses(members)
    informed = [status for status in statuses.values() if status.vote.accepted.term]
    if any(status.place is not None for status in informed):
        return ""
    # Nodes that share data_dir have locked their folders by the time they respond.
    unused = await _unused_folders(settings)
    if informed and not unused:
        return ""
    if silent := await gossip.silent_seeds(statuses) or sorted(members - statuses.keys()):
        return (
            f"this node has no saved cluster state, and waits for {format_list(silent)}, which may hold "
            "journaled or strict keys. Start these nodes; to start a new cluster without them, "
            "remove them from seeds"
            f"{unused and f'. Also, {unused}'} ({_DOCS})"
        )
    if unused:
        raise UnusableFiles(f"cannot start, because {unused} ({_DOCS})")
    return ""


async def _reason_to_suspect_partition(node: Node, gossip: Gossip) -> str:
    """Applies the rule for a running minority to a node that may have restarted behind a partition."""
    if node.ring.members or not (silent := await gossip.seeds_cut_off()):
        return ""
    return (
        f"most seeds do not respond, and may be serving behind a network partition: {format_list(silent)}. "
        "Start these machines; if they are gone for good, remove them from seeds"
    )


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
