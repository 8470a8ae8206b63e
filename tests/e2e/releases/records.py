"""The rarer fields and kinds of records, which the archives from 3764d6d8 on have in the folder `records`.

They have a node of their own, because a flush would remove the other entries.
"""

import time

import redis

from cacheservice import SyncClient, Tenants
from cacheservice.driver.v1.driver_pb2_grpc import DriverServiceStub
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.v1.cache_pb2 import LOCK_KIND_EXCLUSIVE, ScanRequest, SetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub

FIELDS = {
    "lock": {"value": b"holder", "lock": LOCK_KIND_EXCLUSIVE, "exact_ttl": True},
    "stale": {"value": b"old", "stale_seconds": 60, "load_seconds": 0.25},
    "fallback": {"value": b"old", "stale_if_error_seconds": 600},
    "absent": {"absent": True},
}
"""By the end of a key, what it is written with."""
KEPT = ("order:early", "job:early", "order:late")
"""The prefixes that no flush covers. The last one is written after the first snapshot."""


def of_tenant(cache, name):
    return cache.with_tenants(Tenants(lambda: name))


def fill(cluster, prefixes):
    [node] = cluster.nodes
    with (
        SyncClient(cluster.addresses, timeout=30) as cache,
        node.channel() as channel,
        redis.Redis.from_url(node.redis_url) as port,
    ):
        for prefix in prefixes:
            for name, fields in FIELDS.items():
                request = SetRequest(key=f"{prefix}:{name}", ttl_seconds=MAX_TTL_SECONDS, **fields)
                CacheServiceStub(channel).Set(request, timeout=30)
            assert cache.rate_limit(f"{prefix}:rate", 1, MAX_TTL_SECONDS).allowed
            port.hset(f"{prefix}:fields", "brief", "value")
            port.expire(f"{prefix}:fields", int(MAX_TTL_SECONDS))
            port.hexpire(f"{prefix}:fields", int(0.9 * MAX_TTL_SECONDS), "brief")
            for tenant in ("staying", "early", "late"):
                of_tenant(cache, tenant).set(f"{prefix}:invoice", tenant.encode())


def write(cluster):
    """Both the snapshot and the journal get a flush, and the removal of a tenant.

    Those in the journal cover entries of the snapshot, which come back if a build misreads them.
    """
    with SyncClient(cluster.addresses, timeout=30) as cache:
        fill(cluster, ["product:first", *KEPT[:-1]])
        cache.flush_all()
        cache.invalidate_tenant("early")
        fill(cluster, ["product:second"])
        cluster.nodes[0].snapshot()
        cache.flush_all()
        cache.invalidate_tenant("late")
        fill(cluster, KEPT[-1:])


def check(cluster, written_at):
    """Reads what `write` has left at `written_at`, in seconds since 1970."""
    [node] = cluster.nodes
    with node.channel() as channel:
        page = DriverServiceStub(channel).Scan(ScanRequest(page_size=1_000, include_values=True), timeout=30)
    entries = {each.key: each for each in page.entries}
    assert not page.next_page_token
    assert {key: each.value for key, each in entries.items() if key.endswith(":invoice")} == {
        "order:@t=staying:early:invoice": b"staying",
        "job:@t=staying:early:invoice": b"staying",
        **{f"order:@t={name}:late:invoice": name.encode() for name in ("staying", "early", "late")},
    }
    assert not [key for key in entries if key.startswith("product:")]
    if time.time() - written_at < MAX_TTL_SECONDS / 2:
        for prefix in KEPT:
            check_fields(node, prefix, entries)


def check_fields(node, prefix, entries):
    lock, stale, fallback, absent = (entries[f"{prefix}:{name}"] for name in FIELDS)
    assert (lock.value, lock.is_lock, stale.is_lock) == (b"holder", True, False)
    assert (stale.value, stale.stale_seconds, stale.load_seconds) == (b"old", 60, 0.25)
    assert (fallback.value, fallback.stale_if_error_seconds) == (b"old", 600)
    assert absent.absent
    with SyncClient(node.address, timeout=30) as cache, redis.Redis.from_url(node.redis_url) as port:
        assert not cache.rate_limit(f"{prefix}:rate", 1, MAX_TTL_SECONDS).allowed
        [field_seconds] = port.httl(f"{prefix}:fields", "brief")
        assert 0 < field_seconds < port.ttl(f"{prefix}:fields")
