"""Keeps what the other nodes' statuses say about their memory, disks and settings."""

import logging

from cacheservice.node.cluster.messages import Status

_log = logging.getLogger(__name__)


class PeerReports:
    def __init__(self, guarantees_digest: int) -> None:
        self.guarantees_digest = guarantees_digest
        """This node's own `Status.guarantees_digest`."""
        self.dropped_for_room: dict[str, int] = {}
        """The latest `Status.dropped_for_room` of each other node."""
        self.full_namespaces: dict[str, frozenset[str]] = {}
        """The latest `Status.full_namespaces` of the other nodes that have any."""
        self.failing_disks: set[str] = set()
        """The nodes whose last status reported a failing or slow disk. Only operators are told."""
        self.retention_digests: dict[str, int] = {}
        """The latest `Status.retention_digest` of each other node."""
        self.near_cache_names: dict[str, tuple[int, frozenset[str]]] = {}
        """The latest `Status.process` and `Status.near_cache_names` of each other node."""
        self._misconfigured: set[str] = set()

    def record(self, node_id: str, status: Status) -> None:
        self._compare_settings(node_id, status)
        self.dropped_for_room[node_id] = status.dropped_for_room
        self.retention_digests[node_id] = status.retention_digest
        self.near_cache_names[node_id] = status.process, status.near_cache_names
        if status.full_namespaces:
            self.full_namespaces[node_id] = status.full_namespaces
        else:
            self.full_namespaces.pop(node_id, None)
        if status.progress.has_failing_disk:
            self.failing_disks.add(node_id)
        else:
            self.failing_disks.discard(node_id)

    def keep_only(self, known: set[str], members: frozenset[str]) -> None:
        self._misconfigured &= known
        self.failing_disks &= known
        for node_id in self.dropped_for_room.keys() - known:
            del self.dropped_for_room[node_id]
        for node_id in self.retention_digests.keys() - known:
            del self.retention_digests[node_id], self.near_cache_names[node_id]
        for node_id in self.full_namespaces.keys() - members:
            del self.full_namespaces[node_id]

    def _compare_settings(self, node_id: str, status: Status) -> None:
        if status.guarantees_digest == self.guarantees_digest:
            self._misconfigured.discard(node_id)
        elif node_id not in self._misconfigured:
            self._misconfigured.add(node_id)
            _log.warning(
                '%s differs from this node in which namespaces have consistency = "strict" or '
                'journal = "write"; these guarantees hold only once all nodes have the same settings',
                node_id,
            )
