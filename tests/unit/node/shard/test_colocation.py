"""The rule of placement for colocated namespaces, and its users within a node."""

from dataclasses import replace

import pytest

from cacheservice.errors import EntriesLost, InvalidArgument, OutcomeUnknown
from cacheservice.keys import ESCAPED_MARK
from cacheservice.node.export.entries import EntryPage
from cacheservice.node.loading.load_limits import LoadLimits
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Guarantee, NamespacePolicy, Namespaces
from cacheservice.node.operations import TransactionResult
from cacheservice.node.shard.colocation import Colocation
from cacheservice.node.shard.unconfirmed import Unconfirmed
from cacheservice.resp.transaction import build
from cacheservice.ring import Ring, RingMember, placement_tag
from tests.unit.node.nodes import NAMES, RING, Cluster

pytestmark = pytest.mark.usefixtures("virtual_time")

JOBS = [f"jobs:{number}" for number in range(40)]
ONE_ASKS = Ring([RingMember(name, colocated=("jobs",) if name == "n4" else ()) for name in NAMES])


def changing(before: set[str], after: set[str]) -> Colocation:
    colocation = Colocation(Namespaces())
    colocation.adopt({Guarantee.VOLATILE: frozenset(before)}, frozenset(after))
    return colocation


def test_a_ring_colocates_what_any_member_asks_for_and_moves_nothing_else() -> None:
    assert len({ONE_ASKS.owners(key, 2) for key in [*JOBS, "jobs:{a}"]}) == 1
    assert all(ONE_ASKS.owners(f"job{key}", 2) == RING.owners(f"job{key}", 2) for key in JOBS)
    assert ONE_ASKS.epoch != RING.epoch
    assert ONE_ASKS.epoch == Ring([replace(each, colocated=("jobs",)) for each in RING.members]).epoch
    assert len({ONE_ASKS.among(NAMES[:3]).owners(key, 2) for key in JOBS}) == 1


def test_database_0_has_all_namespaces_but_the_other_databases() -> None:
    keys = ["a", ":1:a", "jobs:a", "{a}b", f"{ESCAPED_MARK}1:a", "@db1:a", "@db2:{a}"]
    tags = [placement_tag(key, frozenset(["@db0", "@db1", "jobs"])) for key in keys]
    assert tags == [*["@db0"] * 5, "@db1", "a"]


@pytest.mark.parametrize("colocation", [changing(set(), {"jobs"}), changing({"jobs"}, set())])
def test_during_a_change_keys_must_be_together_by_both_rules(colocation: Colocation) -> None:
    keys = ["jobs:a", "jobs:b", "jobs:{a}1", "other:{a}", "{a}"]
    assert colocation.split([*keys, "jobs:{a}2"]) == [keys[:1], keys[1:2], [keys[2], "jobs:{a}2"], keys[3:]]
    assert not colocation.namespace_of("jobs:a")


def test_a_group_whose_keys_part_is_divided() -> None:
    unconfirmed = Unconfirmed("n1", len, changing({"jobs"}, set()), Budgets())
    unconfirmed.receive("n2", 7, ["jobs:{a}1", "jobs:{a}2", "jobs:b"], 0)
    unconfirmed.term_began(lambda _: "n1")
    assert unconfirmed.group_of("jobs:{a}1").keys == ["jobs:{a}1", "jobs:{a}2"]
    assert unconfirmed.group_of("jobs:b").keys == ["jobs:b"]


def test_the_primary_gets_the_whole_load_limit() -> None:
    limited = NamespacePolicy(max_loads_per_second=1_000)
    limits = LoadLimits(Namespaces(limited, {"jobs": limited}), lambda policy: policy.max_loads_per_second)
    limits.ring_changed(ONE_ASKS, ONE_ASKS.owners("jobs:", 1)[0])
    whole, part = limits.of("jobs:a"), limits.of("other:a")
    assert whole is not None
    assert part is not None
    admitted = [sum(not each.wait_ms(now) for now in range(1_000)) for each in (whole, part)]
    assert admitted[0] > 900 > 2 * admitted[1]


async def test_the_primary_refuses_keys_that_are_apart_and_cannot_vouch_for_a_retry() -> None:
    cluster = await Cluster(ONE_ASKS).start(*NAMES[:3])
    commands = [[b"incr", key.encode()] for key in JOBS]
    assert isinstance(await cluster.one("n1", build(commands, 2, 0)), InvalidArgument)
    retry = build(commands, 2, 0)
    retry.first_sent_at = cluster.clock.now_ms()
    assert isinstance(await cluster.one("n1", retry), OutcomeUnknown)
    cluster.add("n4")
    await cluster.settle()
    assert await cluster.one("n1", build(commands, 2, 0)) == TransactionResult([b":1\r\n"] * len(JOBS))


async def exported(cluster: Cluster, prefix: str, partition: int) -> list[str]:
    keys: list[str] = []
    first = cluster.nodes["n1"].exporter
    cursor = first.first_cursor(prefix, partition, 2)
    while cursor.unread:
        node = cluster.nodes[first.next_node(cursor)]
        page = EntryPage(node.shard.compression, 7, 1 << 20, with_values=False)
        await node.exporter.fill(cursor, page)
        keys += [each.key for each in page.entries]
    return sorted(keys)


async def test_partitions_of_an_export_stay_the_same_and_a_cursor_notices_the_change() -> None:
    cluster = await Cluster(ONE_ASKS).start(*NAMES[:3])
    keys = [*JOBS, *[key.replace(":", "") for key in JOBS]]
    for key in keys:
        await cluster.write("n1", key, b"v")
    parts = [(prefix, partition) for prefix in ("", "jo", "jobs:") for partition in (0, 1)]
    before = [await exported(cluster, *part) for part in parts]
    assert sorted(before[0] + before[1]) == sorted(keys)
    node = cluster.nodes["n1"]
    cursor = node.exporter.first_cursor("")
    cluster.add("n4")
    await cluster.settle()
    assert [await exported(cluster, *part) for part in parts] == before
    with pytest.raises(EntriesLost, match="colocated"):
        await node.exporter.fill(cursor, EntryPage(node.shard.compression, 7, 1 << 20, with_values=False))
