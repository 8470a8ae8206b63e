"""`python example.py HOST:PORT SERVICE_CONFIG` reads a value twice, and loads it once."""

import sys
from contextlib import suppress
from pathlib import Path

import grpc

from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub


def cached(cache, key, load):
    """`load` returns bytes, or None if the row does not exist."""
    found = cache.GetOrLease(pb.GetOrLeaseRequest(key=key), timeout=15)
    value = None if found.outcome == pb.GET_OUTCOME_ABSENT else found.value
    if not found.lease_token:
        return value
    lease = {"key": key, "lease_token": found.lease_token}
    try:
        value = load()
    except Exception as error:
        with suppress(grpc.RpcError):
            cache.ReleaseLease(pb.ReleaseLeaseRequest(**lease, error=type(error).__name__), timeout=5)
        if found.outcome == pb.GET_OUTCOME_MISS:
            raise
    else:
        with suppress(grpc.RpcError):
            cache.Set(pb.SetRequest(**lease, value=value, absent=value is None, ttl_seconds=300), timeout=5)
    return value


def connect(host_and_port, service_config):
    options = [
        ("grpc.service_config", Path(service_config).read_text()),
        ("grpc.service_config_disable_resolution", 1),
        ("grpc.keepalive_time_ms", 10_000),
        ("grpc.keepalive_timeout_ms", 5_000),
        ("grpc.http2.ping_timeout_ms", 5_000),
        ("grpc.max_receive_message_length", 32 << 20),
    ]
    return CacheServiceStub(grpc.insecure_channel(f"dns:///{host_and_port}", options))


def query():
    print("querying the database")
    return b"Ada"


if __name__ == "__main__":
    cache = connect(*sys.argv[1:])
    for _ in range(2):
        print(cached(cache, "user:1", query).decode())
