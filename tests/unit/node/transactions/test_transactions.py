"""Transactions on real nodes: all or none, exactly once, and under the rules of other writes."""

import asyncio
from unittest.mock import Mock

import pytest

from cacheservice.errors import (
    AnswerTooLarge,
    EntryTooLarge,
    InvalidArgument,
    NamespaceFull,
    OutcomeUnknown,
    Unavailable,
)
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import TO_LOAD, GetOutcome, Increment, TransactionResult
from cacheservice.node.shard import writing
from cacheservice.node.shard.disk.journal import DurableTags, Journal
from cacheservice.node.tasks import resolve
from cacheservice.node.transactions.execution import execute
from cacheservice.resp.protocol import encode
from cacheservice.resp.transaction import EXPIRY_ONLY, build
from cacheservice.server.auth.access import required_rights
from tests.unit.node.nodes import Cluster, key_owned_by, limit_messages
from tests.unit.node.shard.compressing import Fixture, record
from tests.unit.node.transactions.running import STRICT, run, transaction

pytestmark = pytest.mark.usefixtures("virtual_time")

A, B = (f"{{{key_owned_by('n2', 'n3')}}}{name}" for name in "ab")


async def test_a_retry_at_the_next_primary_gets_the_first_response(cluster: Cluster) -> None:
    operation = transaction(f"EXPIRE {A} 5", f"INCR {B}")
    first = await cluster.one("n1", operation)
    cluster.crash("n2")
    operation.first_sent_at = cluster.clock.now_ms()
    assert await cluster.one("n1", operation) == first == TransactionResult([b":0\r\n", b":1\r\n"])
    assert await cluster.values("n1", [B]) == [b"1"]


@pytest.mark.parametrize(
    ("namespaces", "size", "error"), [(Namespaces(), 70_000, EntryTooLarge), (STRICT, 30_000, NamespaceFull)]
)
async def test_nothing_is_written_unless_all_fits(namespaces: Namespaces, size: int, error: type) -> None:
    cluster = await Cluster(namespaces=namespaces).start()
    assert isinstance(await run(cluster, f"SETRANGE {A} 30000 x", f"SETRANGE {B} {size} x"), error)
    assert not cluster.holders(A) | cluster.holders(B)


async def test_a_full_strict_replica_takes_no_part() -> None:
    cluster = await Cluster(namespaces=STRICT).start()
    cluster.nodes["n3"].shard.store.parts[""].limit = 1_000
    assert isinstance(await run(cluster, f"SET {A} x", f"SETRANGE {B} 2000 x"), OutcomeUnknown)
    assert "n3" not in cluster.holders(A) | cluster.holders(B)


async def test_a_strict_read_needs_the_replicas() -> None:
    cluster = await Cluster(namespaces=STRICT).start()
    cluster.cut_off.add("n2")
    assert isinstance(await run(cluster, f"MGET {A} {B}", via="n2"), Unavailable)


async def test_keys_with_different_guarantees_are_refused() -> None:
    durable = Namespaces(by_name={"cart": NamespacePolicy(journal=JournalMode.WRITE)})
    cluster = await Cluster(namespaces=durable).start()
    assert isinstance(await run(cluster, f"MSET {A} 1 cart:{A} 1"), InvalidArgument)


async def test_each_holder_journals_the_keys_together(cluster: Cluster) -> None:
    journals = {
        name: Journal(name, Namespaces(NamespacePolicy(journal=JournalMode.SECOND)), DurableTags(), 1 << 30)
        for name in ("n2", "n3")
    }
    for name, journal in journals.items():
        cluster.nodes[name].shard.disk.journal = journal
    for command, is_atomic in (f"SET {A} 1", False), (f"RENAME {A} {B}", True):
        await run(cluster, command)
        assert [journal.take().is_atomic for journal in journals.values()] == [is_atomic] * 2


async def test_a_command_that_fails_is_undone_alone(cluster: Cluster) -> None:
    cluster.nodes["n2"].shard.max_value_bytes = 3
    replies = await run(cluster, f"SET {A} 1", f"MSET {A} 2 {B} long", f"INCRBY {A} 10")
    assert "max_value_bytes" in replies[1]
    assert await cluster.values("n1", [A, B]) == [b"11", None]


async def test_a_transaction_whose_response_does_not_fit_has_no_effect(cluster: Cluster) -> None:
    limit_messages(cluster.nodes["n2"], 10_000)
    await cluster.write("n1", A, bytes(6_000))
    assert isinstance(await run(cluster, f"GET {A}", f"GETDEL {A}"), InvalidArgument)
    results = await cluster.execute("n2", *map(transaction, (f"GET {A}", f"GETDEL {A}", f"DEL {A}")))
    assert list(map(type, results)) == [TransactionResult, AnswerTooLarge, AnswerTooLarge]
    assert cluster.holders(A) == {"n2", "n3"}


async def test_several_edits_reach_the_replica_as_one_patch(cluster: Cluster) -> None:
    await run(cluster, f"RPUSH {A} " + " ".join(f"{number:0200}" for number in range(20)))
    cluster.requests.clear()
    await run(cluster, f"LPUSH {A} new", f"LTRIM {A} 0 15", f"EXPIRE {A} 60")
    [[change]] = [each.items for each in cluster.requests if each.name == "replicate"]
    assert change.patch.size < 300
    assert cluster.nodes["n3"].shard.change(A) == cluster.nodes["n2"].shard.change(A)


@pytest.mark.parametrize("command", [f"SET {A} 1", f"DEL {A}", f"HDEL {A} field", f"SET {A} 1 XX"])
async def test_a_write_voids_the_lease_even_without_an_entry(cluster: Cluster, command: str) -> None:
    lease = (await cluster.read("n1", A, lease=TO_LOAD)).lease
    assert lease is not None
    await run(cluster, command)
    cluster.crash("n2")
    assert not (await cluster.write("n1", A, b"old", lease_token=lease.token)).stored


@pytest.mark.parametrize("commands", [[f"SET {A} 1 NX PX 1000"], [f"SET {A} 1 EX 9", f"PEXPIRE {A} 1000"]])
async def test_a_lock_has_no_jitter_and_no_stale_period(commands: list[str]) -> None:
    cluster = await Cluster(namespaces=Namespaces(NamespacePolicy(ttl_jitter=0.5, stale_ms=9_000))).start()
    assert (await run(cluster, *commands, f"PTTL {A}"))[-1] == ":1000"
    await run(cluster, f"SET {B} 1 PX 1000")
    await asyncio.sleep(1.001)
    assert [(await cluster.read("n1", key)).outcome for key in (A, B)] == [GetOutcome.MISS, GetOutcome.STALE]
    assert await run(cluster, f"SETNX {B} 2") == [":1"]


async def test_compression_change_feed_and_statistics() -> None:
    node = Fixture()
    node.write("a", range(50))
    assert node.is_held_compressed("a:49")
    listener = Mock(key_changed=Mock(return_value=None))
    node.shard.changes.listeners.append(listener)
    execute(node.shard, node.clock, transaction("RENAME a:49 a:{a:49}", "HDEL {a:49} field"), 10_000)
    assert [call.args[0] for call in listener.mock_calls] == ["a:49", "a:{a:49}", "{a:49}"]
    assert node.is_held_compressed("a:{a:49}")
    result, _ = execute(node.shard, node.clock, transaction("MGET a:49 a:{a:49}"), 10_000)
    assert result == TransactionResult([encode([None, record(49)], 2)])
    assert (node.store.stats.hits, node.store.stats.misses) == (1, 1)


async def watch(cluster: Cluster, key: str) -> dict[str, int]:
    result = await cluster.one("n1", build([], 2, 0, {key: 0}))
    assert isinstance(result, TransactionResult)
    return {key: int(result.response[0])}


async def test_a_watch_fails_if_a_write_was_read_and_then_rolled_back(cluster: Cluster) -> None:
    await run(cluster, f"SET {A} 5")
    watched = await watch(cluster, A)
    writing.apply(cluster.nodes["n2"].shard, Increment(A, 1))
    assert await run(cluster, f"GET {A}") == ["6"]
    cluster.crash("n2")
    await cluster.one("n1", build([[b"SET", A.encode(), b"7"]], 2, 0, watched))
    assert await run(cluster, f"GET {A}") == ["5"]


async def test_a_watched_key_that_comes_and_goes_has_changed(cluster: Cluster) -> None:
    watched = await watch(cluster, A)
    await run(cluster, f"LPOP {A}", f"SET {B} 1")
    assert await watch(cluster, A) == watched
    await cluster.write("n1", A, b"1", ttl_ms=10)
    await asyncio.sleep(0.1)
    assert await watch(cluster, A) != watched


async def test_a_forgotten_absence_counts_as_changed(cluster: Cluster) -> None:
    cluster.nodes["n2"].shard.budgets.by_resource["redis watches"].limit = 500
    watched = await watch(cluster, A)
    await cluster.one("n1", build([], 2, 0, {B: EXPIRY_ONLY}))
    assert await watch(cluster, A) == watched
    await watch(cluster, B)
    assert await watch(cluster, A) != watched


async def test_the_expiry_of_a_field_changes_a_watched_key(cluster: Cluster) -> None:
    await run(cluster, f"HSET {A} a 1 b 2", f"HPEXPIRE {A} 100 FIELDS 1 a")
    watched = await watch(cluster, A)
    await asyncio.sleep(0.05)
    assert await watch(cluster, A) == watched
    await asyncio.sleep(0.1)
    assert await watch(cluster, A) != watched


@pytest.mark.parametrize("via", ["n1", "n2"])
async def test_a_postponed_strict_transaction_gets_its_turn(via: str) -> None:
    cluster = await Cluster(namespaces=STRICT).start()
    for node in cluster.nodes.values():
        now = node.primary._clock.now_ms()
        node.primary.transactions.time_share.record("slow", now - 400, now)
    assert await run(cluster, f"INCR {A}", f"INCR {A}", via=via) == [":1", ":2"]


async def test_a_postponed_retry_does_not_hide_the_first_attempt(cluster: Cluster) -> None:
    cluster.mute.add("n2")
    cluster.nodes["n3"].primary.transactions.queued[A] = 1
    batch = [transaction(f"INCR {A}"), transaction(f"INCR {B}")]
    relayed = asyncio.ensure_future(resolve(cluster.nodes["n1"].coordinator.route(batch, 5_000, hops_left=1)))
    await cluster.until(lambda: "n3" in cluster.holders(A))
    cluster.crash("n2")
    assert [type(each) for each in await relayed] == [OutcomeUnknown] * 2


async def test_an_expiry_changes_a_watched_key(cluster: Cluster) -> None:
    await cluster.write("n1", A, b"1", ttl_ms=100, stale_ms=9_000)
    before = await cluster.one("n1", build([], 2, 0, {A: 0}))
    await asyncio.sleep(0.2)
    assert await cluster.one("n1", build([], 2, 0, {A: 0})) != before


@pytest.mark.parametrize(
    ("command", "rights"),
    [
        ("SET a 1 NX", "write a"),
        ("SET a 1 get", "read a, write a"),
        ("SET a 1 IFEQ guess", "read a, write a"),
        ("SET a 1 IFNE guess", "read a, write a"),
        ("SET a 1 IFDEQ guess", "read a, write a"),
        ("SET a 1 IFDNE guess", "read a, write a"),
        ("DELEX a", "write a"),
        ("DELEX a IFNE guess", "read a, write a"),
        ("DIGEST a", "read a"),
        ("COPY a {a}b", "read a, write {a}b"),
        ("RENAME a {a}b", "read a, write a, write {a}b"),
    ],
)
async def test_commands_require_rights_on_their_keys(command: str, rights: str) -> None:
    assert ", ".join(map(" ".join, required_rights(transaction(command)))) == rights
