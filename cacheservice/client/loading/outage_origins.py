"""A client's permits for its loads while no node responds. cacheservice/origin.py has the rule."""

import os
from collections.abc import Collection, Iterable
from functools import cache, partial

from cacheservice.client.cluster.placement import is_in_ring
from cacheservice.client.loading.load import Flight
from cacheservice.keys import namespace_of
from cacheservice.origin import Origin, share_of
from cacheservice.rpc.channel import real_time
from cacheservice.v1.cluster_pb2 import OriginSettings, Topology


class OutageOrigins:
    """The origins by name, which all threads of a client share without a lock."""

    def __init__(self, *, is_direct: bool) -> None:
        self._is_direct = is_direct
        self._origins: dict[str, Origin] = {}
        self._process = os.getpid()

    def of(self, key: str, topology: Topology) -> Origin | None:
        """Returns the key's origin, with this client's share by the last `topology`; None without limits."""
        settings = _settings_of(namespace_of(key), topology)
        if not settings.max_concurrent_loads:
            return None
        if self._process != os.getpid():
            self._origins, self._process = {}, os.getpid()
        # A node counts only the clients that call it, which with routing="proxy" are a part of them.
        nodes = 1 if self._is_direct else sum(map(is_in_ring, topology.members))
        share = share_of(settings.max_concurrent_loads, max(1, topology.loading_clients * nodes))
        origin = self._origins.setdefault(settings.name, Origin(share))
        origin.share = share
        return origin


def origin_name(topology: Topology, namespace: str) -> str:
    """Without a topology, each namespace is taken for an origin."""
    return _settings_of(namespace, topology).name if topology.origins else namespace


def exempt_keys(keys: Iterable[str], held: Collection[str], topology: Topology) -> frozenset[str]:
    """Returns the keys whose origin is that of a namespace in `held`; all if the origins are unknown."""
    if not topology.origins:
        return frozenset(keys)
    origin_of = cache(partial(origin_name, topology))
    origins = set(map(origin_of, held))
    return frozenset(key for key in keys if origin_of(namespace_of(key)) in origins)


def _settings_of(namespace: str, topology: Topology) -> OriginSettings:
    for origin in topology.origins:
        if namespace in origin.namespaces:
            return origin
    return topology.origins[0] if topology.origins else OriginSettings()


def free_permit(flight: Flight) -> None:
    """Frees the load's permit at its origin, if it has one. It is idempotent."""
    origin, flight.origin = flight.origin, None
    if origin is not None:
        origin.free(flight.tick, real_time())
