"""Every kind of caller with every rpc that a node serves."""

from collections.abc import Callable
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from cacheservice.membership import PROTOCOL
from cacheservice.rpc.server import Method
from cacheservice.server.telemetry.telemetry import NodeTelemetry
from cacheservice.util.certificates import Certificates, Tls
from tests.certificates import NAME
from tests.grpcio import open_channel
from tests.unit.server.auth.access import Start, authority, identity, rules, start
from tests.unit.server.probes import EXTENDED, HOLD
from tests.unit.server.serving import address_of

__all__ = ["authority", "identity", "rules", "start"]

NODES = {NAME}
OPERATORS = NODES | {"anna.test"}
SHOP = OPERATORS | {"shop.test"}
KNOWN = SHOP | {"token of web"}
REGIONS = {"us.test"}
ALL = KNOWN | REGIONS | {"nobody.test", "token of nobody"}

CART = {"key": "cart:1"}
LEASE = {**CART, "lease_token": bytes(16)}
REPORT: dict[str, Any] = {"uncached": {"calls": 1}}
TABLE: list[tuple[str, dict[str, Any], set[str]]] = [
    ("CacheService/Get", {"key": "product:1"}, KNOWN),
    ("CacheService/Get", {"key": "user:1"}, OPERATORS),
    ("DriverService/Get", {"key": "product:1", "lease": {}}, OPERATORS),
    ("CacheService/Set", CART, SHOP),
    ("CacheService/Set", {"key": "product:1"}, OPERATORS),
    ("CacheService/Touch", CART, SHOP),
    ("CacheService/Delete", CART, SHOP),
    ("CacheService/Increment", {**CART, "delta": 1}, SHOP),
    ("CacheService/RateLimit", {"key": "cart:rate", "limit": 1, "period_seconds": 1}, SHOP),
    ("CacheService/BatchGet", {"keys": ["cart:1"]}, SHOP),
    ("CacheService/BatchSet", {"requests": [CART]}, SHOP),
    ("CacheService/BatchDelete", {"keys": ["cart:1"]}, SHOP),
    ("DriverService/Exchange", {"get": {"keys": ["product:1"]}}, KNOWN),
    ("DriverService/Exchange", {"delete": {"keys": ["product:1"]}}, OPERATORS),
    (HOLD, {"request_id": 1, "reads": [{"get": {"key": "product:1"}}]}, KNOWN),
    (HOLD, {"request_id": 1, "reads": [{"get": {"key": "user:1"}}]}, OPERATORS),
    ("CacheService/GetOrLease", {"key": "cart:loaded", "lease_seconds": 0.1}, SHOP),
    ("CacheService/GetOrLease", {"key": "product:loaded", "lease_seconds": 0.1}, OPERATORS),
    ("CacheService/ReleaseLease", LEASE, SHOP),
    ("DriverService/Exchange", {"operations": {"operations": [{"release": CART | REPORT}]}}, SHOP),
    (
        "DriverService/Exchange",
        {"operations": {"operations": [{"release": {"key": "product:1"} | REPORT}]}},
        OPERATORS,
    ),
    ("DriverService/RenewLeases", {"leases": [LEASE]}, SHOP),
    ("DriverService/Revoke", {**CART, "request_id": 7}, SHOP),
    ("DriverService/Revoke", {"key": "product:1", "request_id": 7}, OPERATORS),
    ("CacheService/Watch", {"prefixes": ["cart:"]}, SHOP),
    ("CacheService/InvalidatePrefix", {"prefix": "product:1"}, SHOP),
    ("CacheService/InvalidatePrefix", {"prefix": "product"}, OPERATORS),
    ("CacheService/InvalidateTag", {"tag": "product:1"}, SHOP),
    ("CacheService/InvalidateTag", {"tags": ["product:1", "user:1"]}, OPERATORS),
    ("CacheService/Scan", {"prefix": "product:"}, KNOWN),
    ("CacheService/Scan", {}, OPERATORS),
    ("DriverService/Export", {"prefix": "product:"}, KNOWN),
    ("DriverService/Export", {}, OPERATORS),
    ("ExplainService/Explain", {"key": "product:1"}, KNOWN),
    ("ExplainService/Explain", {"key": "user:1"}, OPERATORS),
    ("CollectionService/SortedSetAdd", {"key": "cart:z", "members": [{"member": "a"}]}, SHOP),
    ("CollectionService/SortedSetIncrement", {"key": "cart:z", "member": "a", "delta": 1}, SHOP),
    ("CollectionService/SortedSetRemove", {"key": "cart:z", "members": {"names": ["a"]}}, SHOP),
    ("CollectionService/SortedSetRange", {"key": "cart:z"}, SHOP),
    ("CollectionService/SortedSetScores", {"key": "cart:z", "members": ["a"]}, SHOP),
    ("CollectionService/HashSet", {"key": "cart:h", "fields": [{"name": "a"}]}, SHOP),
    ("CollectionService/HashGet", {"key": "cart:h"}, SHOP),
    ("CollectionService/HashRemove", {"key": "cart:h", "names": ["a"]}, SHOP),
    ("CollectionService/HashIncrement", {"key": "cart:h", "name": "n", "delta": 1}, SHOP),
    ("CollectionService/ListPush", {"key": "cart:l", "elements": [b"a"]}, SHOP),
    ("CollectionService/ListPop", {"key": "product:l", "count": 1}, OPERATORS),
    ("CollectionService/ListRange", {"key": "cart:l"}, SHOP),
    ("CollectionService/SetAdd", {"key": "cart:s", "members": ["a"]}, SHOP),
    ("CollectionService/SetRemove", {"key": "cart:s", "members": ["a"]}, SHOP),
    ("CollectionService/SetContains", {"key": "cart:s", "members": ["a"]}, SHOP),
    ("CollectionService/SetMembers", {"key": "cart:s"}, SHOP),
    ("CollectionService/SetCombine", {"keys": ["product:{s}", "cart:{s}"], "combination": 1}, SHOP),
    ("TopicService/Publish", {"topic": "cart:1"}, SHOP),
    ("TopicService/Subscribe", {"topic": "cart:1"}, SHOP),
    ("ClusterService/Describe", {}, KNOWN),
    ("ClusterService/WatchTopology", {}, KNOWN),
    ("PeerService/Exchange", {}, NODES),
    ("PeerService/Gossip", {}, NODES),
    (
        "PeerService/Lifeline",
        {"header": {"cluster_id": "cacheservice", "to_node": "n1", "protocol": PROTOCOL}},
        NODES,
    ),
    ("RegionService/Synchronize", {"from_region": "us"}, NODES | REGIONS),
    ("RegionService/Synchronize", {"from_region": "ap"}, NODES),
    ("Health/Check", {}, ALL),
    ("Health/Watch", {}, ALL),
    ("ServerReflection/ServerReflectionInfo", {"list_services": ""}, ALL),
    ("AdminService/Status", {}, OPERATORS),
    ("AdminService/Stats", {}, OPERATORS),
    ("AdminService/HotKeys", {}, OPERATORS),
    ("AdminService/BigKeys", {}, OPERATORS),
    ("AdminService/Forget", {"node_ids": ["gone"]}, OPERATORS),
    ("AdminService/Snapshot", {}, OPERATORS),
    ("AdminService/Relay", {"node_id": "n1", "hot_keys": {}}, OPERATORS),
    ("AdminService/Flush", {"cluster_id": "cacheservice"}, OPERATORS),
    ("AdminService/Drain", {}, OPERATORS),
]
"""An rpc, a request, and who may make it."""
TABLE[:0] = [(EXTENDED[rpc], fields, allowed) for rpc, fields, allowed in TABLE if rpc in EXTENDED]
IF_ALLOWED = {
    "RegionService/Synchronize": StatusCode.FAILED_PRECONDITION,
    "PeerService/Gossip": StatusCode.INVALID_ARGUMENT,
    "AdminService/Snapshot": StatusCode.FAILED_PRECONDITION,
}
"""The status where it is not OK: the request has no sender, and the node no disk or regions."""
BY_KEY = (
    "CacheService/Batch",
    "DriverService/Batch",
    "DriverService/Exchange",
    "DriverService/RenewLeases",
    HOLD,
)
"""These succeed, with a result for each key."""


@pytest.mark.parametrize("name", sorted(ALL))
async def test_each_caller_may_do_what_the_file_says(
    start: Start, identity: Callable[[str], Tls], name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    served: list[str] = []

    def record(_: object, path: str, method: Method) -> Method:
        served.append(path)
        return method

    monkeypatch.setattr(NodeTelemetry, "observed", record)
    server = await start()
    paths = {path.rpartition(".")[2]: path for path in sorted(served)}
    assert {rpc for rpc, _, _ in TABLE} == set(paths)
    certificates = Certificates(identity(name))
    authorization = certificates.authorization()
    metadata = (("authorization", authorization),) if authorization else ()
    options: Any = [("grpc.ssl_target_name_override", NAME)]
    async with open_channel(address_of(server), options, certificates.current()) as channel:
        for rpc, fields, allowed in TABLE:
            method = descriptor_pool.Default().FindMethodByName(paths[rpc][1:].replace("/", "."))
            request = GetMessageClass(method.input_type)(**fields).SerializeToString()
            server._access.refused.clear()
            ask: Any = channel.unary_stream(paths[rpc])
            call = ask(request, metadata=metadata, timeout=60)
            try:
                answer, status = await call.read(), StatusCode.OK
            except grpc.aio.AioRpcError as error:
                answer, status = b"", error.code()
            call.cancel()
            if name in allowed:
                assert status == IF_ALLOWED.get(rpc, StatusCode.OK), rpc
            elif name not in KNOWN | REGIONS:
                assert status == StatusCode.UNAUTHENTICATED, rpc
            elif name in REGIONS or not rpc.startswith(BY_KEY):
                assert status == StatusCode.PERMISSION_DENIED, rpc
            elif rpc not in ("DriverService/RenewLeases", HOLD):  # These only grant no lease, or no copy.
                assert b"PERMISSION_DENIED" in answer, rpc
            assert bool(server._access.refused) == (name not in allowed), rpc
