"""The gRPC services of a node: their names, who may call them, and reflection for tools like grpcurl."""

from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from functools import cache, partial
from importlib.resources import files
from typing import Any

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from cacheservice.driver.v1 import driver_pb2
from cacheservice.peer.v1 import peer_pb2, regions_pb2
from cacheservice.rpc.server import Method, methods_of
from cacheservice.v1 import admin_pb2, cache_pb2, cluster_pb2, collections_pb2, explain_pb2, topics_pb2

_REFLECTION_V1 = "grpc.reflection.v1.ServerReflection"
CACHE = cache_pb2.DESCRIPTOR.services_by_name["CacheService"].full_name
COLLECTION = collections_pb2.DESCRIPTOR.services_by_name["CollectionService"].full_name
EXPLAIN = explain_pb2.DESCRIPTOR.services_by_name["ExplainService"].full_name
TOPIC = topics_pb2.DESCRIPTOR.services_by_name["TopicService"].full_name
CLUSTER = cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].full_name
ADMIN = admin_pb2.DESCRIPTOR.services_by_name["AdminService"].full_name
DRIVER = driver_pb2.DESCRIPTOR.services_by_name["DriverService"].full_name
COLLECTION_DRIVER = driver_pb2.DESCRIPTOR.services_by_name["CollectionDriverService"].full_name
PEER = peer_pb2.DESCRIPTOR.services_by_name["PeerService"].full_name
REGION = regions_pb2.DESCRIPTOR.services_by_name["RegionService"].full_name
HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"].full_name

LISTED = (CACHE, COLLECTION, EXPLAIN, TOPIC, CLUSTER, ADMIN, HEALTH, reflection.SERVICE_NAME)
"""What applications and operators call. Reflection describes the others only if it is asked by name."""
SERVICES = (*LISTED, DRIVER, COLLECTION_DRIVER, PEER, REGION)

SHARED_SERVICERS = {CACHE: (DRIVER, EXPLAIN), COLLECTION: (COLLECTION_DRIVER,)}
"""The further services that a service's servicer implements."""

PRIORITY = (PEER, HEALTH)
"""Services whose calls do not wait for those of clients, or an overloaded node would be declared dead."""

FOR_NODES = (PEER,)
FOR_OPERATORS = (ADMIN,)
FOR_REGIONS = (REGION,)
OPEN_TO_ALL = (HEALTH, reflection.SERVICE_NAME, _REFLECTION_V1)
"""Services that need no credentials. With an access file, all other services need a known caller."""


class _PoolWithMethods:
    """Extends protobuf's descriptor pool to find the file of a method, which the load tester ghz asks for."""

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


def service_methods(servicers: Mapping[str, object]) -> dict[str, Method]:
    """Returns the methods of the servicers by path. `servicers` is keyed by the full name of the service.

    A public rpc is served as the driver's rpc of the same name, whose messages extend its own. So a handler
    sees one type, and nothing is converted.
    """
    find = descriptor_pool.Default().FindServiceByName
    methods: dict[str, Method] = {}
    for name, servicer in servicers.items():
        methods |= methods_of(find(name), servicer)
        for other in SHARED_SERVICERS.get(name, ()):
            for path, method in methods_of(find(other), servicer).items():
                methods[path] = method
                if (public := path.replace(other, name)) in methods:
                    methods[public] = method
    return methods


@cache
def _comments() -> dict[str, bytes]:
    """Returns a serialised descriptor with only the comments of each proto file, by its name."""
    described = FileDescriptorSet.FromString((files("cacheservice.v1") / "comments.binpb").read_bytes())
    return {file.name: file.SerializeToString() for file in described.file}


async def _reflect_with_comments(servicer: Any, requests: Any, context: Any) -> AsyncIterator[Any]:
    async for response in servicer.ServerReflectionInfo(requests, context):
        described = response.file_descriptor_response.file_descriptor_proto
        for index, file in enumerate(described):  # Protobuf parses concatenated messages as one.
            described[index] = file + _comments().get(FileDescriptorProto.FromString(file).name, b"")
        yield response


def reflection_methods() -> dict[str, Method]:
    """Returns the reflection rpc by path: as v1alpha, and as v1, which has the same messages."""
    pool: Any = _PoolWithMethods()
    servicer = reflection.aio.ReflectionServicer(LISTED, pool)
    method = Method(
        partial(_reflect_with_comments, servicer),
        reflection_pb2.ServerReflectionRequest.FromString,
        reflection_pb2.ServerReflectionResponse.SerializeToString,
        request_streaming=True,
        response_streaming=True,
    )
    return {f"/{name}/ServerReflectionInfo": method for name in (reflection.SERVICE_NAME, _REFLECTION_V1)}
