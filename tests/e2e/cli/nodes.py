"""Nodes for the tests of commands that neither kill nor pause any. They start faster than processes."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from cacheservice.testing import LocalCluster


@contextmanager
def local_cluster(nodes: int, **settings: Any) -> Iterator[LocalCluster]:
    """Runs nodes in a thread. They do not take a stall of this process or its disk for a failure."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("cacheservice.node.agreement.agreement.READ_LEASE_MS", 60_000)
        patch.setattr("cacheservice.node.agreement.votes.SAVE_MS", 20_000)
        patch.setattr("cacheservice.persistence.journal.STUCK_SECONDS", 20.0)
        patch.setattr("cacheservice.rpc.http2.channel.CONNECT_SECONDS", 5.0)
        patch.setattr("cacheservice.server.peers.channels.CONNECT_SECONDS", 5.0)
        patch.setattr("cacheservice.server.peers.lifelines.CONNECT_SECONDS", 5.0)
        patch.setattr("cacheservice.server.peers.gossip._SEND_TIMEOUT_SECONDS", 5.0)
        patch.setattr("cacheservice.membership.config.MembershipConfig.refutable_ms", lambda *_: 3_600_000)
        with LocalCluster(nodes, join_timeout_seconds=30, **settings) as cluster:
            yield cluster
