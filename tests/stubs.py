"""The proto files, and stubs with all rpcs of a servicer. Of two with one name, they call the driver's."""

from importlib import import_module
from pkgutil import iter_modules
from types import SimpleNamespace
from typing import Any

from cacheservice.driver.v1.driver_pb2_grpc import CollectionDriverServiceStub, DriverServiceStub
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from cacheservice.v1.collections_pb2_grpc import CollectionServiceStub
from cacheservice.v1.explain_pb2_grpc import ExplainServiceStub

FILES: list[Any] = [
    import_module(f"{package}.{module.name}").DESCRIPTOR
    for package in ("cacheservice.v1", "cacheservice.driver.v1", "cacheservice.peer.v1")
    for module in iter_modules(import_module(package).__path__)
    if module.name.endswith("_pb2")
]


def cache_stub(channel: Any) -> Any:
    return _joined(CacheServiceStub(channel), ExplainServiceStub(channel), DriverServiceStub(channel))


def collection_stub(channel: Any) -> Any:
    return _joined(CollectionServiceStub(channel), CollectionDriverServiceStub(channel))


def _joined(*stubs: object) -> Any:
    return SimpleNamespace(**{name: rpc for stub in stubs for name, rpc in vars(stub).items()})
