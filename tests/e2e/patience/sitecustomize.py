"""Lengthens time limits in processes whose options a test cannot choose, such as those of the docs' samples.

Python runs this file at startup if its folder is on PYTHONPATH. Modules are changed as they are imported,
so programs that do not use them start as fast as ever.
"""

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

CLIENT_TIMEOUT_SECONDS = 30
LIMITS: dict[str, dict[str, float]] = {
    "cacheservice.cli.nodes.cluster": {"_SLOW_SECONDS": 600.0},
    "cacheservice.cli.connecting": {"TIMEOUT_SECONDS": 10.0},
    "cacheservice.node.cluster.timeouts": {"READ_LEASE_MS": 5_000},
    "cacheservice.node.agreement.votes": {"SAVE_MS": 10_000},
    "cacheservice.node.loading.leases": {"FIRST_PAUSE_MS": 3_000},
    "cacheservice.persistence.journal": {"STUCK_SECONDS": 20.0},
    "cacheservice.rpc.http2.channel": {"CONNECT_SECONDS": 5.0},
    "cacheservice.server.peers.gossip": {"_SEND_TIMEOUT_SECONDS": 5.0},
}
"""By module, constants that have no setting."""
_CLIENT_MODULE = "cacheservice.client.client"


class PatientLoader(SourceFileLoader):
    """Applies the longer limits to a module before other modules can copy them. It is its own finder."""

    @classmethod
    def find_spec(cls, name: str, path: Any, _target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in (*LIMITS, _CLIENT_MODULE) else None
        if spec and isinstance(spec.loader, SourceFileLoader):
            spec.loader = cls(name, spec.loader.path)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for name, limit in LIMITS.get(self.name, {}).items():
            assert hasattr(module, name), f"{self.name} has no {name}"
            setattr(module, name, limit)
        if self.name == _CLIENT_MODULE:
            initialize = module.Client.__init__
            module.Client.__init__ = lambda *arguments, **options: initialize(
                *arguments, **options | {"timeout": CLIENT_TIMEOUT_SECONDS}
            )


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, PatientLoader)
    # Set in each process, because `cacheservice cluster` does not pass such variables on to its nodes.
    os.environ.setdefault("CACHESERVICE_FORWARD_TIMEOUT_SECONDS", "20")
    os.environ.setdefault("CACHESERVICE_REPLICATION_TIMEOUT_SECONDS", "20")
