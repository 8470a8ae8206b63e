"""Implements ClusterService, from which clients learn the members and the ring in order to route keys."""

from collections.abc import Callable
from typing import Any

from cacheservice.errors import NotReady
from cacheservice.membership import Member
from cacheservice.node.namespaces import Guarantee, NamespacePolicy
from cacheservice.node.node import Node
from cacheservice.rpc.server import Context
from cacheservice.server.codecs import gossip as gossip_codec
from cacheservice.server.config import Settings
from cacheservice.server.peers.gossip import Gossip
from cacheservice.server.requests.admission import Admission
from cacheservice.server.requests.loading_clients import LoadingClients
from cacheservice.server.streams.notifier import Notifier
from cacheservice.v1 import cluster_pb2 as pb


class ClusterServicer:
    """Serves the topology. Call `changed` after every membership change, and `close` before stopping."""

    def __init__(
        self, node: Node, gossip: Gossip, settings: Settings, admission: Admission, clients: LoadingClients
    ) -> None:
        self._admission = admission
        self._node = node
        self._gossip = gossip
        self._settings = settings
        self._notifier = Notifier()
        self.changed = node.agreement.on_majority_change = self._notifier.changed
        self.close = self._notifier.close
        self._clients = clients
        self._encoded: tuple[tuple[Member, ...], bytes] = (), b""
        self._origins = [
            pb.OriginSettings(
                name=origin.name,
                namespaces=origin.namespaces if origin.name else [],
                max_concurrent_loads=origin.max_concurrent_loads,
            )
            for origin in node.shard.loading.figures().origins
        ]
        self._has_limit = any(origin.max_concurrent_loads for origin in self._origins)
        if self._has_limit:
            clients.on_change = self.changed

    async def Describe(self, request: pb.DescribeRequest, context: Context) -> pb.DescribeResponse:
        return pb.DescribeResponse(topology=self._topology())

    async def WatchTopology(self, request: pb.WatchTopologyRequest, context: Context) -> None:
        self._admission.check_open()

        async def send(topology: pb.Topology) -> None:
            await context.write(pb.WatchTopologyResponse(topology=topology))

        await self._notifier.stream(self._topology, send)
        raise NotReady("this node is about to stop")

    def _topology(self) -> pb.Topology:
        topology = pb.Topology(
            cluster_id=self._settings.cluster_id,
            ring_epoch=self._node.ring_epoch(),
            node_id=self._settings.node_id,
            virtual_nodes=self._node.ring.virtual_nodes,
            replication_factor=self._node.ring.replication_factor,
            protected_keys=pb.KeySet(
                **self._keys_with(lambda policy: policy.guarantee is not Guarantee.VOLATILE)
            ),
            origins=self._origins,
            loading_clients=self._loading_clients() if self._has_limit else 0,
            retained_keys=pb.KeySet(**self._keys_with(lambda policy: policy.is_retained)),
            near_cache_keys=pb.KeySet(**self._keys_with(lambda policy: policy.near_cache)),
            lacks_majority=self._node.agreement.lacks_majority,
        )
        topology.MergeFromString(self._encoded_members())
        return topology

    def _encoded_members(self) -> bytes:
        """Returns a topology with only the members, which are encoded once for all watchers."""
        members = self._gossip.members
        if members is not self._encoded[0]:
            protos = [
                gossip_codec.described_member(each, self._gossip.reason(each.node_id)) for each in members
            ]
            self._encoded = members, pb.Topology(members=protos).SerializeToString()
        return self._encoded[1]

    def _loading_clients(self) -> int:
        """A node that is the primary of no loaded key estimates them: each client watches a random node."""
        return self._clients.announced or self._notifier.watchers * len(self._node.ring.members)

    def _keys_with(self, holds: Callable[[NamespacePolicy], bool]) -> dict[str, Any]:
        """Returns the fields that tell clients for which namespaces something holds."""
        namespaces = self._node.namespaces
        by_default = holds(namespaces.default)
        exceptions = [name for name, policy in namespaces.by_name.items() if holds(policy) != by_default]
        return {"by_default": by_default, "exceptions": sorted(exceptions)}
