"""Generates the files in vectors/ from the Python client."""

import json
from math import inf
from pathlib import Path
from typing import Any

from google.protobuf.json_format import MessageToDict

from cacheservice import JsonCodec
from cacheservice.client.cluster.placement import ring_of
from cacheservice.client.loading import sql_states
from cacheservice.client.loading.load import OVERDUE_SECONDS
from cacheservice.client.values.values import COMPRESSED, UNCHANGED, compress
from cacheservice.origin import Origin, share_of
from cacheservice.ring import position_of
from cacheservice.v1 import cluster_pb2 as pb
from clients.conformance.adapter import COMPRESS_ABOVE
from clients.conformance.responses.vectors import key_vectors, response_vectors
from clients.conformance.tenant_vectors import tenant_vectors

Steps = list[tuple[float, str, int, int]]

FOLDER = Path(__file__).with_name("vectors")
JSON_VALUES: list[Any] = [
    *("", 'Zoë <世界> "🙂"\n\\\0', 0, -1.5, 2**53 - 1, True, False, [], {}),
    {"name": "Ada", "roles": ["admin", 7], "team": {"lead": None}},
]

_HASH_TAGS = ["a", "{a}", "x{a}y{b}", "{}a", "{}{a}", "{a", "}a{", "}{a}", "{{a}}", "é世🙂", "é{世}🙂"]
_NAMESPACED = [
    "user",
    "users:1",
    ":user:1",
    "x{y}:a",
    "@db",
    "@db0:a",
    "@db1:a",
    "@db1:{b}",
    "@db10:a",
    "@db\U0010ff001:a",
]
_LENGTHS = [3, 4, 8, 9, 16, 17, 32, 33, 64, 65, 96, 97, 128, 129, 240, 241, 1_024]
"""The key lengths at which XXH3 changes its method."""


def ring_vectors() -> dict[str, list[Any]]:
    keys = _HASH_TAGS + [("0123456789abcdefg" * 61)[:length] for length in _LENGTHS]
    return {
        "positions": [{"key": key, "position": str(position_of(key))} for key in keys],
        "rings": [
            _ring("one node", {}),
            _ring("three nodes", {}, {}, {}),
            _ring("one token each", *[{"virtual_nodes": 1}] * 3),
            _ring("weights", {"weight": 3}, {"virtual_nodes": 16}, {}),
            _ring("zones", *({"zone": zone} for zone in "aaabb"), copies=3),
            _ring("failure domains", *({"failure_domain": host} for host in "aabb"), copies=3),
            _ring(
                "states",
                {"state": "MEMBER_STATE_SUSPECT"},
                {"state": "MEMBER_STATE_WARMING", "phase": "MEMBER_PHASE_WARMING"},
                {"state": "MEMBER_STATE_JOINING", "phase": "MEMBER_PHASE_JOINING"},
                {"state": "MEMBER_STATE_LEAVING", "phase": "MEMBER_PHASE_LEAVING"},
                {"state": "MEMBER_STATE_SUSPECT", "phase": "MEMBER_PHASE_LEAVING"},
                {"state": "MEMBER_STATE_DEAD"},
                {"state": "MEMBER_STATE_LEFT"},
                {},
            ),
            _ring(
                "colocated namespaces",
                {"colocated": ["@db1", "user"]},
                {"colocated": ["cart", "x{y}"]},
                {"colocated": ["@db0"], "state": "MEMBER_STATE_DEAD"},
                *[{}] * 3,
            ),
            _ring("colocated database 0", {"colocated": ["@db0", "@db1", "user"]}, *[{}] * 4),
        ],
    }


def _ring(name: str, *members: dict[str, Any], copies: int = 2) -> dict[str, Any]:
    topology = pb.Topology(cluster_id="vectors", virtual_nodes=256, replication_factor=copies)
    usual: dict[str, Any] = {"state": "MEMBER_STATE_ALIVE", "phase": "MEMBER_PHASE_SERVING", "weight": 1}
    for number, fields in enumerate(members):
        topology.members.add(node_id=f"n{number}", address=f"n{number}:7700", **(usual | fields))
    ring = ring_of(topology)
    topology.ring_epoch = ring.epoch
    # The first three keys are exactly at a token, and so belong to the next one.
    keys = ["n0#0", "n1#0", "n2#0", "cart:{user:1}", *(f"user:{number}" for number in range(20))]
    keys += _NAMESPACED if ring.colocated else []
    owners = {key: ring.owners(key, copies) for key in keys}
    return {"name": name, "topology": MessageToDict(topology), "owners": owners}


def value_vectors() -> dict[str, list[Any]]:
    exact = {
        "empty": b"",
        "at the threshold": b"a" * COMPRESS_ABOVE,
        "incompressible": bytes(range(0, 256, 3)),
        "part of a marker": COMPRESSED[:3],
        "starts like a compressed value": COMPRESSED + b"a",
        "starts like an escaped value": UNCHANGED + b"a",
    }
    # Written out, because builds of zlib compress differently.
    compressed = COMPRESSED + bytes.fromhex("7801534aa403500200addb2629")
    pairs = [(name, plain, compress(plain, COMPRESS_ABOVE)) for name, plain in exact.items()]
    pairs.append(("compressed", b'"' + b"a" * 100 + b'"', compressed))
    undecodable = {
        "only the marker": COMPRESSED,
        "truncated": compressed[:-1],
        "wrong checksum": compressed[:-4] + bytes(4),
        "trailing bytes": compressed + b"a",
    }
    return {
        "compression": [
            {"name": name, "plain": plain.hex(), "stored": stored.hex(), "exact": name in exact}
            for name, plain, stored in pairs
        ],
        "undecodable": [{"name": name, "stored": stored.hex()} for name, stored in undecodable.items()],
        "json": [{"value": value, "stored": JsonCodec().encode(value).hex()} for value in JSON_VALUES],
    }


def origin_vectors() -> dict[str, list[Any]]:
    """Returns stories of one origin, which is created at 0 s. Each step acts on the loads `first` to `last`.

    In a step "begin", each asks for a permit, and `admitted` get one. In "fail" and "return", those end that
    have begun. `limit` is the limit afterwards, or null.
    """
    engage: Steps = [(0, "begin", 1, 59), (2, "fail", 1, 59)]
    turns: Steps = [(0, "begin", 1, 9), (1, "return", 1, 1), (1, "begin", 10, 19), (10, "begin", 20, 29)]
    rests: Steps = [
        *[(0, "begin", 1, 2), (0.25, "return", 1, 1), (0.25, "begin", 3, 4), (1.25, "fail", 3, 3)],
        *[(2.75, "begin", 5, 5), (3, "begin", 6, 7), (22.75, "begin", 8, 8), (23, "begin", 9, 10)],
    ]
    timeouts: Steps = [*engage, (2, "begin", 60, 99), (4, "fail", 60, 99), (4, "begin", 100, 109)]
    stories = [
        _story("no limit", engage, 0, 1),
        _story("a share is rounded down", turns, 11, 3),
        _story("no client was counted", turns, 4, 0),
        _story("a large share", [(0, "begin", 1, 2_000)], 1_500, 1),
        _story("more clients than permits", rests, 2, 8),
        _story("every load times out", timeouts, 40, 1),
    ]
    return {"stories": stories}


def _story(name: str, steps: Steps, stated: int, clients: int) -> dict[str, Any]:
    origin, results = Origin(share_of(stated, max(1, clients))), []
    for at, action, first, last in steps:
        admitted = 0
        for load in range(first, last + 1):
            if action != "begin":
                origin.free(load, at)
            elif origin.admits(at):
                origin.begin(load, str(load), at, OVERDUE_SECONDS)
                admitted += 1
            else:
                origin.enqueue(str(load), True, at)
        limit = None if origin.share == inf else round(origin.share, 8)
        step = {"at": at, "do": action, "first": first, "last": last}
        results.append(step | {"admitted": admitted, "limit": limit})
    return {"name": name, "max_concurrent_loads": stated, "loading_clients": clients, "steps": results}


def error_vectors() -> dict[str, list[Any]]:
    """The kinds are spelled out, so that the Python client is tested against them too."""
    states = {
        "OUTAGE": "08000 08006 08S01 40001 40P01 53200 53300 57014 57P01 58030 25P03 25P04 55P03",
        "ANSWER": "42501 02000 P0001 P0002 45000",
        "OTHER": "02001 0A000 22012 23505 25P02 28P01 3D000 42601 42P01 54001 55000 55P02 P0003 XX000",
        "UNKNOWN": "HY000 HYT00 S1000 72000 90067",
    }
    numbers = [
        *(("HY000", number, "OUTAGE") for number in sql_states.OUTAGE_NUMBERS),
        *(("42000", number, "ANSWER") for number in sql_states.ANSWER_NUMBERS),
        *(("70100", 1969, "OUTAGE"), ("42000", 1226, "OUTAGE"), ("08S01", 1158, "OUTAGE")),
        *(("45000", 30001, "ANSWER"), ("45000", 1205, "ANSWER")),
        *(("HY000", 1364, "OTHER"), ("42S22", 1054, "OTHER"), ("28000", 1045, "OTHER")),
    ]
    return {
        "sqlstates": [
            {"state": state, "kind": kind} for kind, some in states.items() for state in some.split()
        ],
        "mysql": [{"state": state, "number": number, "kind": kind} for state, number, kind in numbers],
    }


def files() -> dict[Path, str]:
    """Returns the text of each file, with one vector per line."""

    def text(lists: dict[str, list[Any]]) -> str:
        parts = (
            f'  "{name}": [\n    ' + ",\n    ".join(map(json.dumps, vectors)) + "\n  ]"
            for name, vectors in lists.items()
        )
        return "{\n" + ",\n".join(parts) + "\n}\n"

    return {
        FOLDER / "ring.json": text(ring_vectors()),
        FOLDER / "values.json": text(value_vectors()),
        FOLDER / "origin.json": text(origin_vectors()),
        FOLDER / "errors.json": text(error_vectors()),
        FOLDER / "keys.json": text(key_vectors()),
        FOLDER / "tenants.json": text(tenant_vectors()),
        FOLDER / "responses.json": text(response_vectors()),
    }


if __name__ == "__main__":
    for path, content in files().items():
        path.write_text(content)
