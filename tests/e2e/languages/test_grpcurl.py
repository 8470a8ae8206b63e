"""The cluster from a shell: a real grpcurl, which knows nothing but what reflection tells it.

Calls for a key go through a node that does not own it, unless a test says otherwise.
"""

import pytest

from tests.e2e.grpcurl import (
    OUTSIDER,
    OWNER,
    PACKAGE,
    REPLICA,
    Grpcurl,
    Json,
    Nodes,
    encoded,
    grpcurl_fixture,  # noqa: F401
    key_fixture,  # noqa: F401
    nodes_fixture,  # noqa: F401
    stored,
)

SERVICES = [
    f"{PACKAGE}.AdminService",
    f"{PACKAGE}.CacheService",
    f"{PACKAGE}.ClusterService",
    f"{PACKAGE}.CollectionService",
    f"{PACKAGE}.ExplainService",
    f"{PACKAGE}.TopicService",
    "grpc.health.v1.Health",
    "grpc.reflection.v1alpha.ServerReflection",
]
CACHE_RPCS = {
    "BatchDelete": ("", ""),
    "BatchGet": ("", ""),
    "BatchSet": ("", ""),
    "Delete": ("", ""),
    "Get": ("", ""),
    "GetOrLease": ("", ""),
    "Increment": ("", ""),
    "InvalidatePrefix": ("", ""),
    "InvalidateTag": ("", ""),
    "RateLimit": ("", ""),
    "ReleaseLease": ("", ""),
    "Scan": ("", ""),
    "Set": ("", ""),
    "Touch": ("", ""),
    "Watch": ("", "stream "),
}
"""Each rpc of CacheService, with what stands before the types of its request and response."""


def without_comments(described: str) -> list[str]:
    return [line for line in described.splitlines() if not line.lstrip().startswith("//")]


def test_list_shows_the_services_of_applications_and_operators(nodes: Nodes) -> None:
    assert nodes.any.ask("list").splitlines() == SERVICES


def test_describe_shows_every_rpc(nodes: Nodes) -> None:
    rpcs = [
        f"  rpc {rpc} ( {before}.{PACKAGE}.{rpc}Request ) returns ( {after}.{PACKAGE}.{rpc}Response );"
        for rpc, (before, after) in CACHE_RPCS.items()
    ]
    service = f"{PACKAGE}.CacheService"
    described = nodes.any.ask("describe", service)
    assert "  // A cached read: " in described
    assert without_comments(described) == [f"{service} is a service:", "service CacheService {", *rpcs, "}"]


def test_describe_shows_the_fields_of_a_message(nodes: Nodes) -> None:
    described = nodes.any.ask("describe", f"{PACKAGE}.TouchRequest")
    assert "bytes.\n  string key = 1;" in described
    assert without_comments(described) == [
        f"{PACKAGE}.TouchRequest is a message:",
        "message TouchRequest {",
        "  string key = 1;",
        "  double ttl_seconds = 2;",
        f"  .{PACKAGE}.Attempt attempt = 3;",
        "}",
    ]


def test_the_ring_follows_from_what_describe_tells(nodes: Nodes) -> None:
    assert int(nodes.ring_epoch) == nodes.ring.epoch
    assert [member.node_id for member in nodes.ring.members] == ["n1", "n2", "n3"]


@pytest.mark.parametrize("place", [OWNER, REPLICA, OUTSIDER], ids=["owner", "replica", "outsider"])
def test_a_written_value_is_readable_at_any_node(nodes: Nodes, key: str, place: int) -> None:
    grpcurl = nodes.at(key, place)
    request = {"key": key, "value": encoded(b"\x00\xff value"), "ttl_seconds": 600}
    written = grpcurl.call("CacheService/Set", request)
    version = written["version"]
    assert written == {
        "outcome": "SET_OUTCOME_STORED",
        "version": version,
        "replicas": 2,
    }
    read = grpcurl.call("CacheService/Get", {"key": key})
    assert 0 < read.pop("age_seconds") < 60
    assert 540 < read.pop("ttl_seconds") < 600
    assert read == {
        "outcome": "GET_OUTCOME_HIT",
        "value": encoded(b"\x00\xff value"),
        "version": version,
        "served_by": nodes.name(key, OWNER),
        **({} if place == OWNER else {"hops": 1}),
    }


def test_get_of_the_known_version_leaves_the_value_out(grpcurl: Grpcurl, key: str) -> None:
    version = stored(grpcurl, key)
    read = grpcurl.call("CacheService/Get", {"key": key, "known_version": version})
    assert (read["outcome"], read["version"], read.get("value")) == ("GET_OUTCOME_HIT", version, None)
    newer = stored(grpcurl, key, b"newer")
    assert int(newer) > int(version)
    read = grpcurl.call("CacheService/Get", {"key": key, "known_version": version})
    assert (read["version"], read["value"]) == (newer, encoded(b"newer"))


def test_a_miss_is_no_error(nodes: Nodes, grpcurl: Grpcurl, key: str) -> None:
    assert grpcurl.call("CacheService/Get", {"key": key}) == {
        "outcome": "GET_OUTCOME_MISS",
        "served_by": nodes.name(key, OWNER),
        "hops": 1,
    }


def test_a_key_may_have_3072_bytes(grpcurl: Grpcurl, key: str) -> None:
    rest = 3072 - len(key)
    longest = key + "x" * (rest % 2) + "é" * (rest // 2)
    assert len(longest.encode()) == 3072
    version = stored(grpcurl, longest)
    assert grpcurl.call("CacheService/Get", {"key": longest})["version"] == version
    assert grpcurl.call("CacheService/Delete", {"key": longest})["outcome"] == "DELETE_OUTCOME_DELETED"


def test_delete_removes_the_entry(grpcurl: Grpcurl, key: str) -> None:
    version = stored(grpcurl, key)
    removed = grpcurl.call("CacheService/Delete", {"key": key})
    assert removed["outcome"] == "DELETE_OUTCOME_DELETED"
    assert int(removed["version"]) > int(version)
    assert grpcurl.call("CacheService/Get", {"key": key})["outcome"] == "GET_OUTCOME_MISS"
    assert grpcurl.call("CacheService/Delete", {"key": key})["outcome"] == "DELETE_OUTCOME_NOT_FOUND"


def test_delete_of_another_version_is_a_conflict(grpcurl: Grpcurl, key: str) -> None:
    version = stored(grpcurl, key)
    assert grpcurl.call("CacheService/Delete", {"key": key, "if_version": str(int(version) + 1)}) == {
        "outcome": "DELETE_OUTCOME_CONFLICT",
        "version": version,
    }
    assert grpcurl.call("CacheService/Get", {"key": key})["version"] == version
    removed = grpcurl.call("CacheService/Delete", {"key": key, "if_version": version})
    assert removed["outcome"] == "DELETE_OUTCOME_DELETED"


def test_batches_answer_in_order_whoever_owns_the_keys(nodes: Nodes, grpcurl: Grpcurl, key: str) -> None:
    keys = [f"{key}:{number}" for number in range(30)]
    owners = [nodes.name(each, OWNER) for each in keys]
    assert set(owners) == {"n1", "n2", "n3"}
    asked = nodes.name(key, OUTSIDER)

    requests = [{"key": each, "value": encoded(each.encode())} for each in keys]
    written = grpcurl.call("CacheService/BatchSet", {"requests": requests})
    versions = [result["response"]["version"] for result in written["results"]]
    assert written["results"] == [
        {"response": {"outcome": "SET_OUTCOME_STORED", "version": version, "replicas": 2}}
        for version in versions
    ]

    read = grpcurl.call("CacheService/BatchGet", {"keys": [*keys, f"{key}:absent"]})
    *found, absent = (result["response"] for result in read["results"])
    assert [
        (got["outcome"], got["value"], got["version"], got["served_by"], got.get("hops", 0)) for got in found
    ] == [
        ("GET_OUTCOME_HIT", encoded(each.encode()), version, owner, int(owner != asked))
        for each, version, owner in zip(keys, versions, owners, strict=True)
    ]
    assert absent["outcome"] == "GET_OUTCOME_MISS"

    removed = grpcurl.call("CacheService/BatchDelete", {"keys": [*keys, f"{key}:absent"]})
    outcomes = [result["response"]["outcome"] for result in removed["results"]]
    assert outcomes == ["DELETE_OUTCOME_DELETED"] * len(keys) + ["DELETE_OUTCOME_NOT_FOUND"]


def test_touch_changes_the_ttl_and_keeps_the_value(grpcurl: Grpcurl, key: str) -> None:
    request = {"key": key, "ttl_seconds": 6_000}
    assert grpcurl.call("CacheService/Touch", request) == {
        "outcome": "TOUCH_OUTCOME_NOT_FOUND",
    }
    version = stored(grpcurl, key, ttl_seconds=600)
    touched = grpcurl.call("CacheService/Touch", request)
    assert touched["outcome"] == "TOUCH_OUTCOME_TOUCHED"
    assert int(touched["version"]) > int(version)
    read = grpcurl.call("CacheService/Get", {"key": key})
    assert (read["version"], read["value"]) == (touched["version"], encoded(b"value"))
    assert 5_900 < read["ttl_seconds"] < 6_000


def test_increment_returns_and_stores_the_sum(grpcurl: Grpcurl, key: str) -> None:
    first = grpcurl.call("CacheService/Increment", {"key": key, "delta": 2, "initial": 40})
    second = grpcurl.call("CacheService/Increment", {"key": key, "delta": -50, "initial": 7})
    assert (first["value"], second["value"]) == ("42", "-8")
    assert int(second["version"]) > int(first["version"])
    read = grpcurl.call("CacheService/Get", {"key": key})
    assert (read["value"], read["version"]) == (encoded(b"-8"), second["version"])


def test_set_if_absent_and_if_present(grpcurl: Grpcurl, key: str) -> None:
    def not_stored(condition: str) -> Json:
        answer = grpcurl.call("CacheService/Set", {"key": key, "value": encoded(b"never"), condition: True})
        assert answer.pop("outcome") == "SET_OUTCOME_NOT_STORED"
        assert answer.pop("reason") == "NOT_STORED_REASON_CONDITION"
        return answer

    assert not_stored("if_present") == {}
    first = stored(grpcurl, key, b"first", if_absent=True)
    assert not_stored("if_absent") == {"version": first}
    second = stored(grpcurl, key, b"second", if_present=True)
    read = grpcurl.call("CacheService/Get", {"key": key})
    assert (read["value"], read["version"]) == (encoded(b"second"), second)


def test_set_with_an_old_version_conflicts(grpcurl: Grpcurl, key: str) -> None:
    first = stored(grpcurl, key, b"first")
    second = stored(grpcurl, key, b"second", if_version=first)
    late = {"key": key, "value": encoded(b"late"), "if_version": first}
    assert grpcurl.call("CacheService/Set", late) == {
        "outcome": "SET_OUTCOME_NOT_STORED",
        "version": second,
        "reason": "NOT_STORED_REASON_CONDITION",
    }
    read = grpcurl.call("CacheService/Get", {"key": key})
    assert (read["value"], read["version"]) == (encoded(b"second"), second)


@pytest.mark.parametrize("service", ["", "liveness", "readiness"])
def test_health_reports_serving(nodes: Nodes, service: str) -> None:
    answer = nodes.any.call("grpc.health.v1.Health/Check", {"service": service})
    assert answer == {"status": "SERVING"}
