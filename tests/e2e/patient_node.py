"""Runs `cacheservice` for a `patient_cluster`, with longer values for timeouts that have no setting."""

from __future__ import annotations

import os
from unittest.mock import patch

from cacheservice.__main__ import main

NO_DEATHS = "TESTS_NO_DEATHS"
"""Variable of the environment with which a suspect has an hour until it is declared dead."""
CHANGES: dict[str, object] = {
    "node.shard.leases.FIRST_PAUSE_MS": 3_000,
    "rpc.http2.channel.CONNECT_SECONDS": 5.0,
    "server.peers.channels.CONNECT_SECONDS": 5.0,
}

if __name__ == "__main__":
    if NO_DEATHS in os.environ:
        CHANGES["membership.config.MembershipConfig.refutable_ms"] = lambda *_: 3_600_000
    for name, value in CHANGES.items():
        patch(f"cacheservice.{name}", value).start()
    main()
