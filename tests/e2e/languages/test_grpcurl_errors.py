"""What a caller with grpcurl is told about invalid requests."""

from collections.abc import Callable

import pytest

from tests.e2e.grpcurl import (
    Grpcurl,
    Json,
    Nodes,
    Refusal,
    encoded,
    grpcurl_fixture,  # noqa: F401
    key_fixture,  # noqa: F401
    nodes_fixture,  # noqa: F401
    stored,
)

MAX_VALUE_BYTES = 8 * 1024 * 1024

INVALID_ARGUMENT = 3
NOT_FOUND = 5
FAILED_PRECONDITION = 9


def error_info(reason: str, **metadata: str) -> Json:
    return {
        "@type": "type.googleapis.com/google.rpc.ErrorInfo",
        "reason": reason,
        "domain": "cacheservice",
        **({"metadata": metadata} if metadata else {}),
    }


@pytest.mark.parametrize(
    ("rpc", "field", "good", "bad"),
    [
        ("BatchGet", "keys", lambda key: key, ""),
        ("BatchSet", "requests", lambda key: {"key": key}, {"key": ""}),
        ("BatchDelete", "keys", lambda key: key, ""),
    ],
)
def test_one_bad_element_spoils_no_batch(
    grpcurl: Grpcurl, key: str, rpc: str, field: str, good: Callable[[str], object], bad: object
) -> None:
    answer = grpcurl.call(f"CacheService/{rpc}", {field: [good(key), bad, good(key)]})
    first, refused, last = answer["results"]
    assert first.keys() == last.keys() == {"response"}
    assert refused == {
        "error": {
            "code": INVALID_ARGUMENT,
            "message": f"{field}[1]: key must be 1 to 3072 bytes of UTF-8, got 0 bytes",
            "details": [
                error_info("INVALID_ARGUMENT", field="key", bound="1 to 3072 bytes of UTF-8", index="1")
            ],
        }
    }


@pytest.mark.parametrize(
    ("value", "reason"), [(b"value", "NOT_A_COUNTER"), (b"9223372036854775807", "COUNTER_OVERFLOW")]
)
def test_increment_of_what_cannot_be_incremented(
    grpcurl: Grpcurl, key: str, value: bytes, reason: str
) -> None:
    version = stored(grpcurl, key, value)
    refusal = grpcurl.refusal("CacheService/Increment", {"key": key, "delta": 1})
    assert (refusal.number, refusal.code) == (FAILED_PRECONDITION, "FailedPrecondition")
    assert refusal.info is not None
    assert refusal.info["reason"] == reason
    read = grpcurl.call("CacheService/Get", {"key": key})
    assert (read["value"], read["version"]) == (encoded(value), version)


def test_health_of_what_is_no_service(nodes: Nodes) -> None:
    refusal = nodes.any.refusal("grpc.health.v1.Health/Check", {"service": "no service"})
    assert (refusal.number, refusal.code) == (NOT_FOUND, "NotFound")


KEY_BOUND = "1 to 3072 bytes of UTF-8"
SECONDS_BOUND = "a number from 0 to 315360000"
VERSION_BOUND = "a version, from 1"
VERSION_GOT = "0"
TAGS_BOUND = "at most 16 tags"
TAG_BOUND = "tags of 1 to 128 bytes of UTF-8 without NUL"
BATCH_BOUND = "1 to 10000 elements"

BAD_KEYS = [
    pytest.param(rpc, {"key": key}, "key", KEY_BOUND, got, id=f"{rpc}-{what}")
    for rpc in ("Get", "Set", "Delete", "Touch", "Increment")
    for key, got, what in (
        ("", "0 bytes", "no key"),
        ("k" * 3073, "3073 bytes", "3073 bytes"),
        ("é" * 1537, "3074 bytes", "1537 characters of 2 bytes"),
        ("k" * 4096, "4096 bytes", "4 KB"),
    )
]
BAD_SECONDS = [
    pytest.param(rpc, {"key": "k", field: given}, field, SECONDS_BOUND, got, id=f"{rpc}-{field}-{got}")
    for rpc, field in (
        ("Set", "ttl_seconds"),
        ("Set", "stale_seconds"),
        ("Set", "load_seconds"),
        ("Touch", "ttl_seconds"),
        ("Increment", "ttl_seconds"),
    )
    for given, got in (
        ("NaN", "nan"),
        (-1, "-1.0"),
        ("Infinity", "inf"),
        ("-Infinity", "-inf"),
        (315_360_000.5, "315360000.5"),
    )
]
BAD_FIELDS = [
    pytest.param(rpc, request, field, bound, got, id=f"{rpc}-{what}")
    for rpc, request, field, bound, got, what in (
        ("Set", {"key": "k", "if_version": 0}, "if_version", VERSION_BOUND, VERSION_GOT, "version 0"),
        ("Delete", {"key": "k", "if_version": 0}, "if_version", VERSION_BOUND, VERSION_GOT, "version 0"),
        (
            "Set",
            {"key": "k", "min_replicas": 9},
            "min_replicas",
            "at most the replication factor, 2",
            "9",
            "9 replicas",
        ),
        ("Set", {"key": "k", "tags": ["t"] * 17}, "tags", TAGS_BOUND, "17", "17 tags"),
        ("Set", {"key": "k", "tags": ["t", ""]}, "tags", TAG_BOUND, "'', 0 bytes", "empty tag"),
        (
            "Set",
            {"key": "k", "tags": ["t" * 129]},
            "tags",
            TAG_BOUND,
            f"'{'t' * 32}', 129 bytes",
            "long tag",
        ),
        (
            "Set",
            {"key": "k", "value": encoded(bytes(MAX_VALUE_BYTES + 1))},
            "value",
            f"at most {MAX_VALUE_BYTES} bytes (max_value_bytes of the nodes)",
            f"{MAX_VALUE_BYTES + 1}",
            "long value",
        ),
        ("BatchGet", {}, "keys", BATCH_BOUND, "0", "empty"),
        ("BatchGet", {"keys": ["k"] * 10_001}, "keys", BATCH_BOUND, "10001", "10001 keys"),
        ("BatchSet", {"requests": [{"key": "k"}] * 10_001}, "requests", BATCH_BOUND, "10001", "10001"),
        ("BatchDelete", {"keys": ["k"] * 10_001}, "keys", BATCH_BOUND, "10001", "10001 keys"),
    )
]


@pytest.mark.parametrize(("rpc", "request_", "field", "bound", "got"), [*BAD_KEYS, *BAD_SECONDS, *BAD_FIELDS])
def test_a_field_out_of_bounds_is_named(
    grpcurl: Grpcurl, key: str, rpc: str, request_: Json, field: str, bound: str, got: str
) -> None:
    version = stored(grpcurl, key)
    assert grpcurl.refusal(f"CacheService/{rpc}", request_) == Refusal(
        INVALID_ARGUMENT,
        "InvalidArgument",
        f"{field} must be {bound}, got {got}",
        error_info("INVALID_ARGUMENT", field=field, bound=bound),
    )
    assert grpcurl.call("CacheService/Get", {"key": key})["version"] == version
