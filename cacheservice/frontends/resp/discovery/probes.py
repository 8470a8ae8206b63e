"""Recognizes the clients that have no cluster mode to choose, but change theirs if a probe succeeds.

In cluster mode they refuse other databases and commands on unrelated keys, so a working program would break.
"""

from cacheservice.frontends.resp.connection import Connection
from cacheservice.frontends.resp.tracking import Tracking


def is_stackexchange(connection: Connection) -> bool:
    """StackExchange.Redis probes with CLUSTER NODES and SENTINEL MASTERS. Before 2.7, only its name tells."""
    return any("SE.Redis" in label for label in connection.labels.values())


def is_probing(connection: Connection) -> bool:
    """Whether a CLUSTER command on this connection is taken for a probe.

    rueidis and valkey-go may probe with CLUSTER SLOTS. A program can change their name, but by default they
    also track with OPTIN. Of the clients for Redis Cluster only GLIDE selects a database; it never probes.
    """
    tracking, library = Tracking.of(connection), connection.labels.get("lib-name", "")
    return (
        library.partition("(")[0] in ("rueidis", "valkey")
        or (tracking is not None and tracking.mode == b"optin")
        or is_stackexchange(connection)
        or (connection.database != 0 and not library.startswith("Glide"))
    )
