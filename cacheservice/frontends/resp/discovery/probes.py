"""Recognizes the clients that have no cluster mode to choose, but change theirs if a probe succeeds.

In cluster mode they refuse other databases and commands on unrelated keys, so a working program would break.
"""

from __future__ import annotations

from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.tracking import Tracking


def is_stackexchange(connection: Connection) -> bool:
    """StackExchange.Redis probes with CLUSTER NODES and SENTINEL MASTERS. Before 2.7, only its name tells."""
    return any("SE.Redis" in label for label in connection.labels.values())


def is_probing(connection: Connection) -> bool:
    """Whether a CLUSTER command on this connection is taken for a probe.

    rueidis and valkey-go probe with CLUSTER SLOTS. A program can change their name, but by default they also
    track with OPTIN. No client for Redis Cluster selects a database.
    """
    tracking = Tracking.of(connection)
    return (
        connection.labels.get("lib-name", "").partition("(")[0] in ("rueidis", "valkey")
        or (tracking is not None and tracking.mode == b"optin")
        or is_stackexchange(connection)
        or connection.database != 0
    )
