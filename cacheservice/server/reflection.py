"""Names of the services that a node serves, and reflection, which tells them to tools such as grpcurl."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import grpc
from google.protobuf import descriptor_pool
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from cacheservice.rpc.methods import Methods
from cacheservice.v1 import admin_pb2, cache_pb2, cluster_pb2, collections_pb2, peer_pb2, topics_pb2

_REFLECTION_V1 = "grpc.reflection.v1.ServerReflection"
_CACHE = cache_pb2.DESCRIPTOR.services_by_name["CacheService"].full_name
_COLLECTION = collections_pb2.DESCRIPTOR.services_by_name["CollectionService"].full_name
_TOPIC = topics_pb2.DESCRIPTOR.services_by_name["TopicService"].full_name
_CLUSTER = cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].full_name
_ADMIN = admin_pb2.DESCRIPTOR.services_by_name["AdminService"].full_name
_PEER = peer_pb2.DESCRIPTOR.services_by_name["PeerService"].full_name
_HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name

SERVICES = (_CACHE, _COLLECTION, _TOPIC, _CLUSTER, _ADMIN, _PEER, _HEALTH, reflection.SERVICE_NAME)

FIRST = (_PEER, _HEALTH)
"""Services whose calls do not wait for those of clients, or an overloaded node would be declared dead."""

FOR_NODES = (_PEER,)
FOR_OPERATORS = (_ADMIN,)
OPEN_TO_ALL = (_HEALTH, reflection.SERVICE_NAME, _REFLECTION_V1)
"""Services by who may call them if there is an access file; the others are for all callers in it."""


class _PoolWithMethods:
    """protobuf's pool of descriptors, which by itself does not find the file of a method. ghz asks for it."""

    def __getattr__(self, name: str) -> Any:
        return getattr(descriptor_pool.Default(), name)

    def FindFileContainingSymbol(self, symbol: str) -> Any:  # noqa: N802
        pool = descriptor_pool.Default()
        with suppress(KeyError):
            return pool.FindFileContainingSymbol(symbol)
        name, _, method = symbol.rpartition(".")
        service = pool.FindServiceByName(name)
        if method not in service.methods_by_name:
            raise KeyError(symbol)
        return service.file


def add_reflection(methods: Methods) -> None:
    """Serves reflection as v1alpha, which grpcio implements, and as v1, which has the same messages."""
    pool: Any = _PoolWithMethods()
    servicer = reflection.aio.ReflectionServicer(SERVICES, pool)
    handler = grpc.stream_stream_rpc_method_handler(
        servicer.ServerReflectionInfo,
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    for service in (reflection.SERVICE_NAME, _REFLECTION_V1):
        methods.add_registered_method_handlers(service, {"ServerReflectionInfo": handler})
