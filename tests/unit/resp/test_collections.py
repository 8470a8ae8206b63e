"""The properties of collection commands that a comparison with Valkey cannot show."""

import tracemalloc

import pytest

from cacheservice.node.collections.checks import check
from cacheservice.node.collections.stored import start_of
from cacheservice.resp import database, slices
from tests.unit.node.collections.tiny import tiny_sizes
from tests.unit.resp.node import Node

NAMES = " ".join(map(str, range(1_000, 1_400)))


@pytest.fixture
def run() -> Node:
    return Node()


@pytest.mark.parametrize(
    ("fill", "writes"),
    [
        ("HSET", "HSET k 2000 2000; HDEL k 1100; HINCRBY k 1200 1; HGETDEL k FIELDS 1 1000"),
        ("RPUSH", "LPUSH k 2000; RPOP k; LSET k 9 2000; LREM k 0 2000; LTRIM k 1 -2; RPOPLPUSH k k"),
        ("SADD", "SADD k 2000; SREM k 1100; SPOP k 2"),
        ("ZADD", "ZADD k 5 2000; ZINCRBY k 50 1101; ZPOPMAX k 2; ZREMRANGEBYSCORE k 1010 1020"),
    ],
)
def test_replicas_get_a_small_patch(run: Node, fill: str, writes: str) -> None:
    run(f"{fill} k {NAMES}")
    for write in writes.split(";"):
        old = run.value("k")
        run(write)
        new, delta = run.value("k"), run.changes[0].delta
        assert delta is not None
        assert delta.patch is not None
        assert delta.patch.size < 200
        assert delta.patch.applied(b"", memoryview(old)) == new
        check(new[start_of(new, 0) :])


def test_fields_expire_and_the_key_with_the_last(run: Node) -> None:
    run("HSETEX k PX 10 FIELDS 2 a 1 b 2")
    assert run("HPEXPIRE k 20 GT FIELDS 2 b c") == [1, -2]
    assert (run("HINCRBY k a 1"), run("PTTL k")) == (2, -1)
    run.clock.advance(9)
    assert run("HPTTL k FIELDS 2 a b") == [1, 11]
    run.clock.advance(1)
    assert (run("HGETALL k"), run("HLEN k"), run("HRANDFIELD k 5")) == ({b"b": b"2"}, 1, [b"b"])
    run.clock.advance(10)
    assert (run("EXISTS k"), run("LPUSH k a")) == (0, 1)


@pytest.mark.parametrize(
    ("fill", "sample"),
    [
        ("SADD k a b c", "SRANDMEMBER"),
        ("HSET k a 1 b 2 c 3", "HRANDFIELD"),
        ("ZADD k 1 a 2 b 3 c", "ZRANDMEMBER"),
    ],
)
def test_random_members_repeat_only_with_a_negative_count(run: Node, fill: str, sample: str) -> None:
    run(fill)
    assert sorted(run(f"{sample} k 9")) == [b"a", b"b", b"c"]
    assert {run(f"{sample} k") for _ in range(30)} == set(run(f"{sample} k -50")) == {b"a", b"b", b"c"}
    assert "at least -250000" in run(f"{sample} k -250001")


def test_spop_removes_the_members_that_it_returns(run: Node) -> None:
    run("SADD k a b c d")
    assert sorted([run("SPOP k"), *run("SPOP k 2"), *run("SMEMBERS k")]) == [b"a", b"b", b"c", b"d"]


@pytest.mark.parametrize("write", ["SADD k a %s", "HSET k a 1 %s 1", "ZADD k 1 a 1 %s"])
def test_a_long_member_fails_the_whole_command(run: Node, write: str) -> None:
    assert "at most 3072 bytes" in run(write % ("x" * 3_073))
    assert run(write % ("x" * 3_072)) == 2


def test_repeated_arguments_cannot_multiply_replies_or_work(run: Node) -> None:
    run(f"HSET h a {'x' * 100_000}")
    run(f"SADD s {NAMES}")
    assert "max_message_bytes" in run("HMGET h" + " a" * 50)
    assert "max_message_bytes" in run("HRANDFIELD h -50 WITHVALUES")
    assert "more than 250,000" in run("SUNION" + " s" * 1_001)
    assert "more than 250,000" in run("ZUNION 1001" + " s" * 1_001)


@pytest.mark.parametrize("persistent", [[], [b"p", b"q"]])
def test_samples_of_a_large_hash_skip_expired_fields(run: Node, persistent: list[bytes]) -> None:
    with tiny_sizes():
        run(f"HSETEX k PX 10 FIELDS 200 {NAMES}")
        run("HSETEX k PX 20 FIELDS 2 a 1 b 2")
        for field in persistent:
            run(f"HSET k {field.decode()} 1")
        run.clock.advance(10)
        alive = [b"a", b"b", *persistent]
        assert sorted(run("HRANDFIELD k 9")) == sorted(set(run("HRANDFIELD k -99"))) == alive


def test_a_long_reply_lacks_expired_fields(run: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with tiny_sizes():
        run(f"HSETEX k PX 10 FIELDS 200 {NAMES}")
        run("HSETEX k PX 11 FIELDS 1 a 1")
        run("HSET k b 2")
        run.clock.advance(10)
        monkeypatch.setattr(slices, "SLICE_ELEMENTS", 7)
        assert (run("HGETALL k"), run("HVALS k")) == ({b"a": b"1", b"b": b"2"}, [b"1", b"2"])


def test_an_intersection_reads_only_its_smallest_key(run: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    with tiny_sizes():
        run(f"SADD {{k}}large {NAMES}")
        run("SADD {k}small 1000 1399 x")
        monkeypatch.setattr(run.shard, "max_response_bytes", 2_000)
        assert sorted(run("SINTER {k}large {k}small")) == [b"1000", b"1399"]
        assert list(run("SDIFF {k}small {k}large")) == [b"x"]
        assert run("ZINTER 2 {k}large {k}small WITHSCORES") == [[b"1000", 2], [b"1399", 2]]
        assert run("SINTERCARD 2 {k}large {k}large LIMIT 5") == 5
        for command in ["SUNION {k}large {k}small", "SDIFF {k}large {k}small", "SMEMBERS {k}large"]:
            assert "SSCAN" in run(command)


@pytest.mark.parametrize("command", ["SINTERCARD 50", "SDIFF"])
def test_operands_share_one_limit(run: Node, monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    monkeypatch.setattr(database, "CPU_SECONDS", 1_000.0)
    run("SADD k " + " ".join(f"{number:01000}" for number in range(50)))
    run.shard.max_response_bytes = 200_000
    tracemalloc.start()
    try:
        assert not isinstance(run(command + " k" * 50), str)
        assert tracemalloc.get_traced_memory()[1] < 1_000_000
    finally:
        tracemalloc.stop()


def test_a_combination_may_be_large(run: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(database, "CPU_SECONDS", 1_000.0)
    run("SADD {k}s " + " ".join(map(str, range(10_000))))
    run("SADD {k}s 10000")
    assert run("SUNIONSTORE {k}t {k}s") == run("ZUNIONSTORE {k}z 1 {k}s WEIGHTS -2") == 10_001
    assert (run("SISMEMBER {k}t 77"), run("ZSCORE {k}z 77"), run("ZRANK {k}z 10")) == (1, -2, 2)


def test_searches_of_a_long_list_cross_its_chunks(run: Node) -> None:
    run("RPUSH k " + " ".join(str(number % 5_000) for number in range(15_000)))
    assert run("LPOS k 4321 COUNT 0") == [4_321, 9_321, 14_321]
    assert run("LPOS k 4321 RANK -2 COUNT 5 MAXLEN 10000") == [9_321]
    assert (run("LREM k -2 7"), run("LPOS k 7 COUNT 0")) == (2, [7])
    assert (run("LINSERT k AFTER 4999 new"), run("LPOS k new")) == (14_999, 5_000)


@pytest.mark.parametrize(
    "deletion",
    ["HGETDEL k FIELDS 1 f", "HEXPIRE k 0 FIELDS 1 f", "HGETEX k PXAT 1 FIELDS 1 f", "EXPIRE k 0"],
)
def test_a_field_deleted_after_its_expiry_stays_deleted(run: Node, deletion: str) -> None:
    assert run("HSETEX k EX 10 FIELDS 1 f old") == 1
    run.clock.jump_wall(20_000)
    run(deletion)
    run.clock.jump_wall(-20_000)
    assert run("HGET k f") is None
