"""Valid requests of each rpc that applications may call. test_disclosure.py checks that none is missing."""

from typing import Any, NamedTuple

from google.protobuf.descriptor import MethodDescriptor

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.wire import flat
from tests.stubs import FILES

METHODS: dict[str, MethodDescriptor] = {
    f"{service.name}/{method.name}": method
    for file in FILES
    for service in file.services_by_name.values()
    for method in service.methods
}
EXTENDED = {
    rpc: extended
    for rpc in METHODS
    for public, driver in (
        ("CacheService", "DriverService"),
        ("CollectionService", "CollectionDriverService"),
    )
    if rpc.startswith(public) and (extended := rpc.replace(public, driver)) in METHODS
}
"""The driver's rpc for each public one that has one. Both need the same rights."""
CLOSED = ("AdminService/", "PeerService/", "RegionService/")
"""Services that no application may call."""
EXCHANGE = "DriverService/Exchange"
HOLD = "DriverService/Hold"

KEY = "a:secret"
K = {"key": KEY}
LEASE = {**K, "lease_token": bytes(16)}
GUESS = {**K, "members": ["yes"]}
READ, WRITE, BOTH, NONE = {"read"}, {"write"}, {"read", "write"}, set[str]()


class Probe(NamedTuple):
    rpc: str
    fields: dict[str, Any]
    needs: set[str]
    """The right to invalidate counts as one to write."""


def flat_probe(kind: int, needs: set[str], **fields: Any) -> Probe:
    """Sets every field, so that the node reads the request without protobuf."""
    zeros = {field.name: field.default_value for field in pb.FlatRequest.DESCRIPTOR.fields}
    return Probe(EXCHANGE, {"flat": {**zeros, "kind": kind, **K, **fields}}, needs)


CALLS = [
    Probe("CacheService/Get", K, READ),
    Probe("DriverService/Get", {**K, "lease": {}}, BOTH),
    Probe("CacheService/GetOrLease", K, BOTH),
    Probe("CacheService/Set", K, WRITE),
    Probe("CacheService/Set", {**K, "if_absent": True}, WRITE),
    Probe("CacheService/Set", {**K, "if_present": True}, WRITE),
    Probe("CacheService/Set", {**K, "if_version": 1}, WRITE),
    Probe("CacheService/Set", LEASE, WRITE),
    Probe("CacheService/Delete", K, WRITE),
    Probe("CacheService/Delete", {**K, "if_version": 1}, WRITE),
    Probe("CacheService/Touch", K, WRITE),
    Probe("CacheService/Increment", K, BOTH),
    Probe("CacheService/Increment", {**K, "delta": 2**63 - 1}, BOTH),
    Probe("CacheService/RateLimit", {**K, "limit": 9, "period_seconds": 86_400}, BOTH),
    Probe("CacheService/BatchGet", {"keys": [KEY]}, READ),
    Probe("DriverService/BatchGet", {"keys": [KEY], "lease": {}}, BOTH),
    Probe("CacheService/BatchSet", {"requests": [{**K, "if_absent": True}]}, WRITE),
    Probe("CacheService/BatchDelete", {"keys": [KEY]}, WRITE),
    Probe(EXCHANGE, {"get": {"keys": [KEY]}}, READ),
    Probe(EXCHANGE, {"get": {"keys": [KEY], "lease": {}}}, BOTH),
    Probe(EXCHANGE, {"set": {"keys": [KEY], "values": [b""]}}, WRITE),
    Probe(EXCHANGE, {"track": {}}, NONE),
    Probe(EXCHANGE, {"delete": {"keys": [KEY]}}, WRITE),
    Probe(EXCHANGE, {"operations": {"operations": [{"renew": LEASE}]}}, BOTH),
    flat_probe(flat.GET, READ),
    flat_probe(flat.GET_NEAREST, READ),
    flat_probe(flat.GET_OR_LEASE, BOTH),
    flat_probe(flat.SET, WRITE),
    flat_probe(flat.SET_IF_ABSENT, WRITE),
    flat_probe(flat.DELETE, WRITE),
    flat_probe(flat.TOUCH, WRITE),
    flat_probe(flat.INCREMENT, BOTH),
    flat_probe(flat.RATE_LIMIT, BOTH, first=9, second=9, third=1, ttl_ms=86_400_000),
    flat_probe(flat.HASH_GET, READ, value=b"yes"),
    flat_probe(flat.HASH_SET, BOTH, value=flat.write_fields([(b"yes", b"")]), second=1),
    Probe("CacheService/ReleaseLease", LEASE, BOTH),
    Probe("DriverService/RenewLeases", {"leases": [LEASE]}, BOTH),
    Probe("DriverService/Revoke", {**K, "request_id": 7}, WRITE),
    Probe(HOLD, {"request_id": 1}, NONE),
    Probe(HOLD, {"request_id": 1, "reads": [{"get": K}]}, READ),
    Probe(HOLD, {"request_id": 1, "reads": [{"collection": {"hash_get": K}}]}, READ),
    Probe("CacheService/Watch", {}, READ),
    Probe("CacheService/InvalidateTag", {"tag": "a:tag"}, WRITE),
    Probe("CacheService/InvalidatePrefix", {"prefix": KEY}, WRITE),
    Probe("CacheService/Scan", {"prefix": "a:", "include_values": True}, READ),
    Probe("ExplainService/Explain", K, READ),
    Probe("DriverService/Export", {"prefix": "a:", "columns": ["key", "value"]}, READ),
    Probe("CollectionService/SortedSetAdd", {**K, "members": [{"member": "yes"}], "rule": 1}, BOTH),
    Probe("CollectionService/SortedSetIncrement", {**K, "member": "yes"}, BOTH),
    Probe("CollectionService/SortedSetRemove", {**K, "scores": {"max": 1.5}}, BOTH),
    Probe("CollectionService/SortedSetRange", K, READ),
    Probe("CollectionService/SortedSetScores", GUESS, READ),
    Probe("CollectionService/HashSet", {**K, "fields": [{"name": "yes"}], "if_absent": True}, BOTH),
    Probe("CollectionService/HashGet", K, READ),
    Probe("CollectionService/HashRemove", {**K, "names": ["yes"]}, BOTH),
    Probe("CollectionService/HashIncrement", {**K, "name": "yes"}, BOTH),
    Probe("CollectionService/ListPush", {**K, "elements": [b"yes"], "keep_newest": 1}, WRITE),
    Probe("CollectionService/ListPop", K, BOTH),
    Probe("CollectionService/ListRange", K, READ),
    Probe("CollectionService/SetAdd", GUESS, BOTH),
    Probe("CollectionService/SetRemove", GUESS, BOTH),
    Probe("CollectionService/SetContains", GUESS, READ),
    Probe("CollectionService/SetMembers", K, READ),
    Probe("CollectionService/SetCombine", {"keys": [KEY], "combination": 1}, READ),
    Probe("TopicService/Publish", {"topic": KEY}, WRITE),
    Probe("TopicService/Subscribe", {"topic": KEY}, READ),
    Probe("ClusterService/Describe", {}, NONE),
    Probe("ClusterService/WatchTopology", {}, NONE),
]
CALLS += [probe._replace(rpc=EXTENDED[probe.rpc]) for probe in CALLS if probe.rpc in EXTENDED]
