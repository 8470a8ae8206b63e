"""CacheService over a real gateway and a node without keys, whose remote owners a test plays."""

from random import Random
from typing import Any

from cacheservice.clock import ManualClock
from cacheservice.frontends.grpc.cache import CacheServicer
from cacheservice.frontends.grpc.exchange import Exchange
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.node import Node, NodeConfig
from cacheservice.node.shard.shard import Shard
from cacheservice.ring import Ring
from cacheservice.rpc.server import Method
from cacheservice.server.auth.access import Access
from cacheservice.server.codecs.decode import Bounds
from cacheservice.server.gateway import Gateway
from cacheservice.server.ports.services import CACHE, service_methods
from cacheservice.server.requests.admission import Admission
from cacheservice.store import Store
from tests.unit.node.no_transport import NoTransport

DEFAULT_TIMEOUT_MS = 30_000


def cache_methods(owners: object, admission: Admission) -> dict[str, Method]:
    """Returns the methods by path. `owners` replaces `execute_within` or `get_many` of the Forwarder."""
    clock = ManualClock()
    shard = Shard("n1", Store(1 << 16), clock, Namespaces(), Random(1))
    node = Node(NodeConfig("n1"), shard, clock, NoTransport(), ClusterView(Ring(())))
    for name in ("execute_within", "get_many"):
        setattr(node.forwarder, name, getattr(owners, name, None))
    unused: Any = None
    gateway = Gateway(
        node, Access(None), admission, unused, unused, unused, unused, unused, DEFAULT_TIMEOUT_MS
    )
    bounds = Bounds(1 << 20, 2)
    exchange = Exchange(gateway, bounds, lambda begin: begin, lambda _: None)
    return service_methods({CACHE: CacheServicer(gateway, exchange, bounds, 1 << 25)})
