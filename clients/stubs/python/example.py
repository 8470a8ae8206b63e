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
    if not found.lease_token:
        return row_of(found)
    lease = {"key": key, "lease_token": found.lease_token}
    try:
        value = load()
    except Exception as error:
        release = pb.ReleaseLeaseRequest(**lease, error=type(error).__name__, error_kind=kind_of(error))
        with suppress(grpc.RpcError):
            released = cache.ReleaseLease(release, timeout=5)
            if released.HasField("fallback"):
                return row_of(released.fallback)
        raise
    with suppress(grpc.RpcError):
        cache.Set(pb.SetRequest(**lease, value=value, absent=value is None, ttl_seconds=300), timeout=5)
    return value


def row_of(found):
    return None if found.outcome == pb.GET_OUTCOME_ABSENT else found.value


def kind_of(error):
    """Add the errors of your own database driver, HTTP client and framework."""
    if isinstance(error, grpc.RpcError):
        return kind_of_status(error)
    response = getattr(error, "response", error)
    status = getattr(response, "status_code", None) or getattr(response, "status", None)
    if isinstance(status, int) and status >= 400:
        return pb.ERROR_KIND_OUTAGE if status in (408, 429) or status >= 500 else pb.ERROR_KIND_ANSWER
    names = {each.__name__ for each in type(error).__mro__}
    if names & {"Http404", "PermissionDenied", "ObjectDoesNotExist", "NoResultFound"}:
        return pb.ERROR_KIND_ANSWER
    if names & {
        "TimeoutError",
        "Timeout",
        "ConnectionError",
        "gaierror",
        "TransportError",
        "OperationalError",
    }:
        return pb.ERROR_KIND_OUTAGE
    return pb.ERROR_KIND_OTHER


def kind_of_status(error):
    details = dict(error.trailing_metadata() or ()).get("grpc-status-details-bin", b"")
    match error.code().name:
        case "UNAVAILABLE" | "DEADLINE_EXCEEDED" | "RESOURCE_EXHAUSTED":
            return pb.ERROR_KIND_OUTAGE
        case "ABORTED" if b"cacheservice" in details and b"error_kind" not in details:
            return pb.ERROR_KIND_OUTAGE  # The cache has refused a nested load.
        case "UNKNOWN" | "INTERNAL" | "CANCELLED" | "ABORTED" | "DATA_LOSS":
            return pb.ERROR_KIND_OTHER
    return pb.ERROR_KIND_ANSWER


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
