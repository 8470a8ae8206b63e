"""Which accesses count as uses for eviction, and which writes put an entry in a protected tier."""

import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.node.operations import (
    EXCLUSIVE_LOCK,
    Delete,
    Increment,
    Operation,
    RateLimit,
    Set,
    Touch,
    WriteCollection,
)
from cacheservice.node.shard import writing
from cacheservice.store.tiers import CACHED, LOCKS, PERMANENT, RATE_LIMITS
from tests.unit.resp.node import Node

LIMIT = RateLimit("k", 1, 60_000, 1)
LOCK = Set("k", b"holder", 60_000, exact_ttl=True, lock=EXCLUSIVE_LOCK)


def do(node: Node, step: Operation | str) -> None:
    if isinstance(step, str):
        assert not isinstance(reply := node(step), str), reply
    else:
        writing.apply(node.shard, step)


@pytest.mark.parametrize(
    ("write", "use"),
    [
        ("set k v", Set("k", b"", if_absent=True)),
        ("set k v", Set("k", b"", if_version=1)),
        ("set k v", Delete("k", if_version=1)),
        ("set k v", "set k other nx"),
        ("set k v", "setnx k other"),
        ("set k v", "persist k"),
        ("sadd k a", "sadd k a"),
        ("sadd k a", "srem k b"),
        ("sadd k a", WriteCollection("k", lambda _stored: (None, None), None, None, object, True)),
        (LIMIT, LIMIT),
        (LOCK, Set("k", b"", if_absent=True)),
    ],
    ids=range(11),
)
def test_a_write_that_changes_nothing_is_a_use(write: Operation | str, use: Operation | str) -> None:
    node = Node()
    store = node.shard.part("k")
    do(node, write)
    store.set("later", store.peek("k", 0) or b"")
    list(store.take_reads())
    version, hits = node.shard.version("k"), store.stats.hits
    do(node, use)
    assert list(store) == ["k", "later"]
    assert list(store.take_reads()) == [["k"]], "so that its replicas learn of it"
    assert (node.shard.version("k"), store.stats.hits) == (version, hits)


@pytest.mark.parametrize("use", [Increment("k", 1), LIMIT], ids=["beyond the maximum", "of another kind"])
def test_a_write_that_fails_is_a_use(use: Operation) -> None:
    node = Node()
    do(node, f"set k {2**63 - 1}")
    store = node.shard.part("k")
    list(store.take_reads())
    with pytest.raises(CacheServiceError):
        do(node, use)
    assert list(store.take_reads()) == [["k"]]


@pytest.mark.parametrize(
    ("steps", "tier"),
    [
        (["set k v"], PERMANENT),
        (["set k v ex 60"], CACHED),
        (["set k v", "expire k 60"], CACHED),
        (["set k v ex 60", "persist k"], PERMANENT),
        (["rpush k job", "expire k 60", "rpush k job", "persist k"], PERMANENT),
        (["incr other", "rename other k"], PERMANENT),
        (["set k v", "set other v ex 60", "rename other k"], CACHED),
        (["set k v", Touch("k", 60_000)], CACHED),
        ([LIMIT], RATE_LIMITS),
        ([LOCK], LOCKS),
        ([LOCK, Touch("k", 60_000)], LOCKS),
        ([LOCK, "pexpire k 60000"], LOCKS),
        ([LOCK, "rename k other", "rename other k"], LOCKS),
        ([LOCK, "set k page ex 60"], CACHED),
    ],
    ids=range(14),
)
def test_the_last_write_decides_the_tier(steps: list[Operation | str], tier: int) -> None:
    node = Node()
    node.shard.colocation.adopt({}, frozenset(["@db0"]))
    node.shard.protect_colocated(["@db0"])
    for step in steps:
        do(node, step)
    assert node.shard.part("k").tier_of("k") == tier
