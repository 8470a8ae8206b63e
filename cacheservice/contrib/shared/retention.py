"""Tells an adapter which keys are *retained*: those of journaled, strict and noeviction namespaces.

Their values may exist nowhere else, as those of sessions. A write of one that fails is therefore raised, and
never made up for by a deletion.
"""

from contextlib import suppress

from cacheservice.client.cluster.placement import is_among
from cacheservice.client.commands import Commands
from cacheservice.client.sync.client import SyncClientHost
from cacheservice.errors import CacheServiceError
from cacheservice.v1.cluster_pb2 import KeySet


async def retained_keys(cache: Commands[bytes]) -> KeySet:
    """Asks a node, since its settings may be newer than the client's topology."""
    return (await cache.nodes.topology()).retained_keys


class Retention:
    """Uses the client's topology, and until it has one, the last response to `ask`."""

    def __init__(self, host: SyncClientHost[bytes]) -> None:
        self._host = host
        self._known_topology = host.loads.backend.host.known_topology
        self._keys: KeySet | None = None
        host.follow_topology()

    def covers(self, key: str) -> bool:
        """Whether the key is known to be retained. None is until a node has responded."""
        topology = self._known_topology()
        keys = topology.retained_keys if topology.cluster_id else self._keys
        return keys is not None and is_among(key, keys)

    def ask_if_unknown(self) -> None:
        """Call it when a node has refused a write, which may have been the client's first call."""
        if self._keys is None and not self._known_topology().cluster_id:
            with suppress(CacheServiceError):
                self.ask()

    def ask(self) -> KeySet:
        """Returns the keys that are retained now. Raises the errors of the cache."""
        self._keys = self._host.command(retained_keys)
        return self._keys
