"""Small requests on large entries: what they cause is bounded, waits in order, and costs no other tenant."""

import asyncio
import os
import tracemalloc
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import get_args

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import (
    AnswerTooLarge,
    CacheServiceError,
    EntryTooLarge,
    FailedPrecondition,
    NamespaceFull,
    OutcomeUnknown,
    Overloaded,
    Postponed,
)
from cacheservice.node.collections import backlog, tree
from cacheservice.node.deferred import Deferred
from cacheservice.node.memory.budgets import MIN_QUOTA_TABLE_BYTES, Accounts
from cacheservice.node.memory.quotas import Quota, Quotas
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.operations import (
    CollectionWritten,
    Delete,
    Get,
    Increment,
    IncrementResult,
    Operation,
    RateLimit,
    Release,
    Renew,
    Revoke,
    Set,
    Touch,
    Transaction,
    TransactionResult,
    Write,
)
from cacheservice.node.shard import large
from cacheservice.node.tasks import resolve
from cacheservice.node.transactions.keyspace import Keyspace
from cacheservice.resp import database
from cacheservice.resp.transaction import build
from cacheservice.ring import Ring, RingMember
from cacheservice.server.codecs.collections import decode
from cacheservice.v1 import collections_pb2 as pb
from tests.unit.node.nodes import NO_NAMESPACES, TIMEOUT_MS, Cluster, keys_owned_by

pytestmark = pytest.mark.usefixtures("virtual_time")

RING = Ring([RingMember(name) for name in ("n1", "n2", "n3")])
TAG = f"{{{keys_owned_by('n1', 'n2', ring=RING)[0]}}}"
OWN = f"blog:{TAG}"
VALUE, HASH, MEMBERS = f"{OWN}value", f"{OWN}hash", f"{OWN}members"
SIZE = 100_000
BUFFERS = 20 * SIZE
QUOTA = Quota("blog", ("blog:", "cart:"), 8 * SIZE)
ACCOUNTS = Accounts({"blog:": "blog", "cart:": "blog", "shop:": "shop"}, quotas={"blog": QUOTA.max_bytes})
CALLERS = 60


def command(text: str, number: int = 0) -> Transaction:
    return build([each.replace("#", str(number)).encode().split() for each in text.split(";")], 2, 0)


def script(loop: str, number: int) -> Transaction:
    pytest.importorskip("lupa")
    source = f"for i = 1, 2 do {loop} end"
    return build([[b"EVAL", source.encode(), b"1", VALUE.encode(), f"{OWN}{number}-".encode()]], 2, 0)


def overwrite() -> Operation:
    """Returns a write of HASH that is charged for SIZE bytes."""
    return decode(pb.HashSetRequest(key=HASH, fields=[pb.HashField(name="field", value=os.urandom(SIZE))]))


COMMANDS = [
    f"APPEND {VALUE} x",
    f"SETRANGE {OWN}# {SIZE} x",
    f"SETBIT {OWN}# {8 * SIZE} 1",
    f"EXPIRE {VALUE} 10#",
    f"GETEX {VALUE} EX 10#",
    f"GETRANGE {VALUE} 0 9",
    f"COPY {VALUE} {OWN}#; EXPIRE {VALUE} 100",
    f"RENAME {VALUE} {OWN}#; RENAME {OWN}# {VALUE}",
    f"BITOP OR {OWN}# {VALUE}; EXPIRE {VALUE} 100",
    f"SUNIONSTORE {OWN}# {MEMBERS}; EXPIRE {MEMBERS} 100",
]
OPERATIONS: dict[str, Callable[[int], Operation]] = {
    "get": lambda _: Get(VALUE),
    "release": lambda _: Release(VALUE, b""),
    "renew": lambda _: Renew(VALUE, b""),
    "revoke": lambda number: Revoke(VALUE, 1 + number),
    "set": lambda _: Set(VALUE, b"", if_absent=True),
    "delete": lambda _: Delete(VALUE, if_version=1),
    "touch": lambda number: Touch(VALUE, 100_000 + number),
    "increment": lambda _: Increment(VALUE),
    "rate limit": lambda _: RateLimit(VALUE, 1, 1_000, 1),
    "read collection": lambda _: decode(driver_pb2.HashGetRequest(key=HASH)),
    "write collection": lambda n: decode(pb.HashSetRequest(key=HASH, fields=[pb.HashField(name=str(n))])),
    **{text.split()[0]: partial(command, text) for text in COMMANDS},
}
SCRIPTS = {
    "script appends": partial(script, "redis.call('APPEND', KEYS[1], #redis.call('GET', KEYS[1]))"),
    "script copies": partial(
        script, "redis.call('COPY', KEYS[1], ARGV[1] .. i) redis.call('EXPIRE', KEYS[1], 99)"
    ),
}


async def start(namespaces: Namespaces = NO_NAMESPACES, max_bytes: int = 30 * SIZE) -> Cluster:
    cluster = await Cluster(RING, namespaces, max_bytes, buffer_bytes=BUFFERS).start()
    for node in cluster.nodes.values():
        shard = node.shard
        shard.budgets.accounts = ACCOUNTS
        list(Quotas(shard.store, shard.clock, lambda: [QUOTA], Counter(), shard.quota_usage).enforce())
    await cluster.write("n1", VALUE, bytes(SIZE))
    cluster.response_ms = 5
    return cluster


def test_the_property_covers_every_operation() -> None:
    assert {type(make(0)) for make in OPERATIONS.values()} == set(get_args(Operation))


@pytest.mark.parametrize("name", [*OPERATIONS, *SCRIPTS, "mixed"])
async def test_work_stays_within_the_buffers_and_evicts_no_other_tenant(name: str) -> None:
    cluster, random = await start(), Random(name)
    pages = [f"shop:{TAG}{number}" for number in range(10)]
    await cluster.execute("n1", *[Set(key, bytes(SIZE)) for key in pages])
    members = " ".join(f"{number:01000}" for number in range(30))
    await cluster.one("n1", command(f"HSET {HASH} field {'x' * SIZE}; SADD {MEMBERS} {members}"))
    makers = list(OPERATIONS.values()) if name == "mixed" else [(OPERATIONS | SCRIPTS)[name]]
    batches = [[random.choice(makers)(number) for number in range(CALLERS)] for _ in range(2)]
    for request_id, each in enumerate(batches[0] + batches[1], 1):
        if isinstance(each, Write):
            each.request_id = request_id
    stored = 2 * QUOTA.max_bytes * 3 // 2

    async def call(via: str, *operations: Operation) -> None:
        for operation, first in zip(operations, await cluster.execute(via, *operations), strict=True):
            is_left = isinstance(first, (AnswerTooLarge, Postponed))
            result = await cluster.one(via, operation) if is_left else first
            assert not isinstance(result, CacheServiceError) or isinstance(result, FailedPrecondition)

    async def read_pages() -> None:
        reads = await resolve(cluster.nodes["n3"].coordinator.get_many(pages, TIMEOUT_MS))
        assert sum(map(len, reads.values)) == len(pages) * SIZE

    cluster.requests = deque(maxlen=0)  # type: ignore[assignment]  # It would keep every entry.
    is_read = name in ("get", "release", "read collection", "GETEX", "mixed")
    tracemalloc.start()
    try:
        # The results of reads are the caller's, and this transport has no flow control to bound them.
        await asyncio.gather(
            *[call("n1" if is_read else random.choice(RING.members).node_id, each) for each in batches[0]]
        )
        await call("n3", *batches[1][: 10 if is_read else CALLERS])
        if name == "get":
            await asyncio.gather(*[read_pages() for _ in range(10)])
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    tables = [node.shard.memory.tables for node in cluster.nodes.values()]
    fixed = cluster.nodes["n1"].shard.budgets.by_resource["last changes"].total
    assert max(tables) - fixed < 1.1 * MIN_QUOTA_TABLE_BYTES
    assert peak < BUFFERS + stored + sum(tables)
    assert all(cluster.holders(key) == {"n1", "n2"} for key in pages)
    assert not cluster.reported


def increment(key: str, first_sent_at: int | None = None) -> Increment:
    write = Increment(key)
    write.request_id, write.first_sent_at = 1, first_sent_at
    return write


async def flood(cluster: Cluster, make: Callable[[str], Operation], count: int) -> None:
    """Leaves rows of over 1 kB each in the tables."""
    for at in range(0, count, 100):
        await cluster.execute("n1", *[make(f"{OWN}{number:01000}") for number in range(at, at + 100)])


@pytest.mark.parametrize("make", [increment, Delete], ids=["records", "tombstones"])
async def test_what_a_full_node_remembers_evicts_no_other_tenant(make: Callable[[str], Operation]) -> None:
    cluster = await start(max_bytes=250 * SIZE)
    pages = [f"shop:{TAG}{number}" for number in range(224)]
    for key in pages:
        await cluster.write("n1", key, bytes(SIZE))
    await flood(cluster, make, 2_500)
    await cluster.write("n1", pages[-1], bytes(SIZE))
    assert all(cluster.holders(key) == {"n1", "n2"} for key in pages)


async def test_a_quota_takes_no_lease_from_a_cold_start() -> None:
    cluster = await start(max_bytes=1 << 26)
    await flood(cluster, partial(Get, lease=True), 1_000)
    shard = cluster.nodes["n1"].shard
    assert shard.memory.tables > 1.5 * MIN_QUOTA_TABLE_BYTES
    assert shard.loading.leased_version(f"{OWN}{0:01000}")


@pytest.mark.parametrize("heir", ["n2", "n3"], ids=["failover", "handoff"])
async def test_records_that_a_quota_evicts_fail_only_the_retries_of_its_tenant(heir: str) -> None:
    cluster = await start()
    cluster.nodes["n3"].shard.budgets.accounts = Accounts({})  # It evicts none, and so must be told.
    await asyncio.sleep(1)
    sent_at = cluster.clock.now_ms()
    await cluster.execute("n1", increment(OWN), Delete(OWN), increment(f"shop:{TAG}executed"))
    await flood(cluster, increment, 1_000)
    if heir == "n2":
        cluster.crash("n1")
    cluster.gossip(leaving=[] if heir == "n2" else ["n1", "n2"])
    await cluster.until(lambda: cluster.nodes[heir].ownership.is_primary(OWN))
    assert isinstance(await cluster.one(heir, increment(OWN, sent_at)), OutcomeUnknown)
    for name in ("executed", "lost"):
        result = await cluster.one(heir, increment(f"shop:{TAG}{name}", sent_at))
        assert isinstance(result, IncrementResult)
        assert result.value == 1


async def test_tombstones_that_a_quota_evicts_put_no_other_tenant_in_doubt() -> None:
    cluster = await start(Namespaces(NamespacePolicy(journal=JournalMode.WRITE)))
    began, tombstones = cluster.clock.now_ms(), cluster.nodes["n2"].shard.tombstones
    await flood(cluster, Delete, 1_200)
    assert tombstones.may_be_deleted_since(OWN, began)
    assert not tombstones.may_be_deleted_since(f"shop:{TAG}", began)


async def test_operations_on_a_key_keep_their_order_and_other_small_ones_overtake() -> None:
    cluster = await start()
    node = cluster.nodes["n1"]
    execute = partial(node.coordinator.execute, timeout_ms=TIMEOUT_MS)
    writes = execute([overwrite() for _ in range(20)])
    first = execute([Set(HASH, b"first")])
    read = node.coordinator.get_many([HASH], TIMEOUT_MS)
    last = execute([Set(HASH, b"last")])
    await cluster.one("n1", Increment(f"{OWN}counter"))
    assert isinstance(first, Deferred)
    assert not first.future.done()
    assert (await resolve(read)).values == [b"first"]
    await asyncio.gather(*map(resolve, (writes, first, last)))
    assert await cluster.values("n3", [HASH]) == [b"last"]


@pytest.mark.parametrize("via", ["n1", "n3"])
async def test_work_is_refused_only_after_waiting_and_is_then_not_executed(via: str) -> None:
    cluster = await start()
    cluster.response_ms, began = 100, cluster.clock.now_ms()
    results = await cluster.execute(via, *[overwrite() for _ in range(200)])
    done = [each for each in results if isinstance(each, CollectionWritten)]
    assert {type(each) for each in results[len(done) :]} == {Overloaded}
    assert cluster.clock.now_ms() - began > TIMEOUT_MS // 2
    assert cluster.nodes["n1"].shard.stored_version(HASH) == done[-1].version
    assert not cluster.reported


async def test_a_postponed_transaction_has_time_for_large_responses() -> None:
    cluster = await Cluster(RING).start()
    operation = command(f"GET {VALUE}")
    run = operation.run

    def postpone_at_first(keyspace: Keyspace) -> list[bytes]:
        if sum(each.name == "forward" for each in cluster.requests) == 1:
            cluster.delays_ms["forward"] = 1_500
            raise Postponed("not yet")
        return run(keyspace)

    operation.run = postpone_at_first
    assert isinstance(await cluster.one("n3", operation), TransactionResult)
    assert not cluster.reported


async def test_waiting_work_follows_its_key_to_another_primary() -> None:
    cluster = await start()
    cluster.response_ms = 50
    appends = asyncio.gather(*[cluster.one("n1", command(f"APPEND {VALUE} x")) for _ in range(60)])
    cluster.gossip(leaving=["n1"])
    assert {type(each) for each in await appends} == {TransactionResult}
    read = await cluster.read("n3", VALUE)
    assert (len(read.value), read.served_by) == (SIZE + 60, "n2")


async def test_a_large_read_arrives_in_pieces_and_is_one_snapshot() -> None:
    cluster = await start()
    keys = [f"shop:{TAG}{number}" for number in range(12)]
    reading = None
    for number in range(20):
        await cluster.execute("n1", *[Set(key, bytes([number]) * SIZE) for key in keys])
        reading = reading or cluster.nodes["n3"].coordinator.get_many(keys, TIMEOUT_MS)
    assert reading is not None
    [value] = set((await resolve(reading)).values)
    assert len(value) == SIZE
    assert [len(each.items) for each in cluster.requests if each.name == "forward"] == [12, 9, 6, 3, 12]


@pytest.mark.parametrize("via", ["n1", "n3"])
@pytest.mark.parametrize("kind", ["plain", "tagged", "conditional"])
async def test_a_value_above_the_quota_removes_only_what_it_replaces(via: str, kind: str) -> None:
    cluster = await start()
    write = Set(VALUE, bytes(QUOTA.max_bytes))
    write.tags, write.if_present = ("tag",) * (kind == "tagged"), kind == "conditional"
    refused, _ = await cluster.execute(via, write, Set(f"{OWN}other", b""))
    assert isinstance(refused, EntryTooLarge)
    assert cluster.holders(VALUE) == ({"n1", "n2"} if write.if_present else set())
    assert isinstance(await cluster.one(via, write), EntryTooLarge)
    assert cluster.holders(f"{OWN}other") == {"n1", "n2"}


async def test_a_transaction_cannot_store_more_than_the_quota() -> None:
    cluster = await start()
    copies = command(";".join(f"COPY {VALUE} {OWN}{number}" for number in range(9)))
    assert isinstance(await cluster.one("n3", copies), NamespaceFull)


@pytest.mark.parametrize("at_once", [1, 50])
async def test_many_small_entries_stay_near_the_quota(at_once: int) -> None:
    cluster = await start()
    pairs = [f"{OWN}{number} {'x' * 700}" for number in range(1_500)]
    writes = [command(f"MSET {' '.join(pairs[at : at + at_once])}") for at in range(0, len(pairs), at_once)]
    for at in range(0, len(writes), 10):
        await cluster.execute("n1", *writes[at : at + 10])
    for name in ("n1", "n2"):
        assert 0.99 < cluster.nodes[name].shard.part(VALUE).bytes / QUOTA.max_bytes < 1.26


async def test_a_move_into_a_collection_as_large_as_the_quota_loses_nothing() -> None:
    cluster = await start()
    await cluster.one("n1", Delete(VALUE))
    text = f"RPUSH @a {'x' * 50_000}; RPOPLPUSH @a @b; LLEN @a; LLEN @b".replace("@", OWN)
    for number in range(20):
        result = await cluster.one("n1", command(text))
        assert isinstance(result, TransactionResult)
        if result.response[1].startswith(b"-OOM"):
            assert list(result.response[2:]) == [b":1\r\n", b":%d\r\n" % number]
            return
    pytest.fail("the collection has outgrown the quota")


async def test_entries_that_have_gone_do_not_count_towards_the_quota() -> None:
    cluster = await start()
    for number in range(30):
        await cluster.execute("n1", Set(f"{OWN}{number}", bytes(SIZE)), Delete(f"{OWN}{number - 6}"))
    assert cluster.holders(VALUE) == {"n1", "n2"}


async def test_an_exhausted_quota_refuses_copies_but_no_pop_move_or_deletion() -> None:
    cluster = await start(Namespaces(NamespacePolicy(is_noeviction=True)))
    await cluster.one("n1", command(f"RPUSH {OWN}jobs {' '.join(['j' * 1_000] * 100)}; SET {OWN}lock me"))
    copies = [await cluster.one("n1", command(f"COPY {VALUE} {OWN}#", number)) for number in range(8)]
    assert isinstance(copies[-1], NamespaceFull)
    for text in ("LPOP @jobs", "RPOPLPUSH @jobs @active", "DELIFEQ @lock me", "RENAME @0 @moved", "DEL @1"):
        result = await cluster.one("n1", command(text.replace("@", OWN)))
        assert isinstance(result, TransactionResult)
        assert not result.response[0].startswith(b"-")


@pytest.mark.parametrize("rest", ["DEL @old#", "SET @old# x"])
async def test_a_transaction_that_ends_within_the_quota_evicts_on_no_node(rest: str) -> None:
    cluster = await start()
    await cluster.execute("n1", *[Set(f"{OWN}old{number}", bytes(SIZE)) for number in range(6)])
    texts = [text.replace("#", str(number)) for text in ("COPY @old# @new#", rest) for number in range(6)]
    await cluster.one("n1", command(";".join(texts).replace("@", OWN)))
    for key in [VALUE, *[f"{OWN}new{number}" for number in range(6)]]:
        assert cluster.holders(key) == {"n1", "n2"}


async def test_an_application_far_beyond_its_quota_keeps_what_is_read_or_journaled() -> None:
    cluster = await start(Namespaces(NamespacePolicy(), {"cart": NamespacePolicy(journal=JournalMode.WRITE)}))
    await cluster.write("n1", f"cart:{TAG}", bytes(SIZE))
    for number in range(20):
        await cluster.write("n1", f"{OWN}{number}", bytes(SIZE))
        assert (await cluster.read("n1", VALUE)).value
    assert cluster.holders(f"cart:{TAG}") == {"n1", "n2"}
    assert not cluster.holders(f"{OWN}0")


async def test_a_script_is_stopped_when_it_has_written_more_than_the_quota() -> None:
    cluster = await start()
    result = await cluster.one(
        "n3", script("for j = 1, 999 do redis.call('COPY', KEYS[1], ARGV[1] .. j) end", 0)
    )
    assert isinstance(result, TransactionResult)
    assert result.response[0].startswith(b"-OOM")
    assert not cluster.holders(f"{OWN}0-1")


async def test_a_collection_cannot_grow_beyond_the_quota_but_can_shrink() -> None:
    cluster, key = await start(), f"{OWN}growing".encode()
    replies = []
    for command in [*[[b"RPUSH", key, bytes(SIZE)]] * (QUOTA.max_bytes // SIZE + 1), [b"LPOP", key]]:
        result = await cluster.one("n1", build([command], 2, 0))
        assert isinstance(result, TransactionResult)
        replies.append(result.response[0][:4])
    assert (replies[0], replies[-2], replies[-1][:1]) == (b":1\r\n", b"-OOM", b"$")


@pytest.mark.parametrize(("lists", "max_copies"), [(10, 2), (1, 3)])
async def test_a_write_of_large_collections_is_copied_few_times(
    monkeypatch: pytest.MonkeyPatch, lists: int, max_copies: int
) -> None:
    monkeypatch.setattr(database, "CPU_SECONDS", 1_000.0)
    monkeypatch.setattr(backlog, "MAX_BACKLOG_BYTES", SIZE)
    cluster = await Cluster(RING, NO_NAMESPACES, 300 * SIZE).start()
    keys = [f"{OWN}{number}".encode() for number in range(lists)]
    old, new = [b"first", bytes(SIZE), b"last"], [os.urandom(SIZE) for _ in range(30 // lists)]
    await cluster.one("n1", build([[b"RPUSH", key, *old] for key in keys], 2, 0))
    write = build([[b"RPUSH", key, *new] for key in keys], 2, 0)
    tracemalloc.start()
    try:
        await cluster.one("n1", write)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak / (30 * SIZE) - 2 < max_copies  # Two nodes store it.
    for name in ("n1", "n2"):
        rows = (large.stored(cluster.nodes[name].shard, keys[0].decode()) or pytest.fail(name)).rows
        assert tree.decode_rows(tree.rows_between(rows, 0, rows.count))[1] == old + new
