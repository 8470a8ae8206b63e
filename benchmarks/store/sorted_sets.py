"""What sorted sets cost, in time and memory, beside a real redis-server: `python -m benchmarks sorted_sets`.

The times are those of the operation alone, without the way to it; Redis tells its own in `INFO commandstats`.
Members are ids of 8 bytes, scores are times. Takes half a minute, and needs redis-server.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from statistics import median
from time import perf_counter_ns
from typing import Any

from redis import Redis

from benchmarks.harness.servers import redis
from cacheservice.node.collections import sorted_sets
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.sorted_sets import PackedSortedSet
from cacheservice.server.process.memory import configure_allocator, resident_bytes
from cacheservice.store import Entry, Store, pack

SIZES = (20, 800, 20_000)
OPERATIONS = 500
ROUNDS = 7
SETS = {20: 30_000, 800: 3_000}
"""Number of sets whose memory is measured, by their number of members."""
GOAL = 1.0
FIRST = 1_700_000_000_000


def scores_of(size: int, random: Random) -> dict[bytes, float]:
    return {random.randbytes(8): FIRST + 1_000.0 * number for number in range(size)}


def made(edit: Edit | None) -> bytes:
    """Returns the new value."""
    assert edit is not None
    return edit.value()


def ours(scores: dict[bytes, float], others: list[bytes]) -> dict[str, float]:
    """Microseconds for each operation on a set with these members."""
    size, members = len(scores), Random(1).choices(list(scores), k=OPERATIONS)
    packed = made(PackedSortedSet().add(scores)[0])
    newest, middle = FIRST + 1_000.0 * size, FIRST + 500.0 * size + 1
    operations: dict[str, Callable[[bytes, bytes], object]] = {
        "add newest, keep N": lambda _, new: made(PackedSortedSet(packed).add({new: newest}, keep=size)[0]),
        "add in the middle": lambda _, new: made(PackedSortedSet(packed).add({new: middle})[0]),
        "20 highest": lambda *_: PackedSortedSet(packed).by_rank(0, 20, descending=True),
        "score of": lambda member, _: PackedSortedSet(packed).scores_of([member]),
        "rank of": lambda member, _: PackedSortedSet(packed).ranks_of([member]),
    }

    def measure(operation: Callable[[bytes, bytes], object]) -> float:
        began = perf_counter_ns()
        for member, new in zip(members, others, strict=True):
            operation(member, new)
        return (perf_counter_ns() - began) / OPERATIONS / 1_000

    return {name: median(measure(operation) for _ in range(ROUNDS)) for name, operation in operations.items()}


def theirs(client: Any, scores: dict[bytes, float], others: list[bytes]) -> dict[str, float]:
    """Microseconds that the server needs for the same; a command that only undoes another does not count."""
    size, members = len(scores), Random(1).choices(list(scores), k=OPERATIONS)
    newest, middle = FIRST + 1_000.0 * size, FIRST + 500.0 * size + 1
    operations: dict[str, tuple[set[str], Callable[[Any, bytes, bytes], object]]] = {
        "add newest, keep N": (
            {"zadd", "zremrangebyrank"},
            lambda pipe, _, new: pipe.zadd("k", {new: newest}).zremrangebyrank("k", 0, -size - 1),
        ),
        "add in the middle": ({"zadd"}, lambda pipe, _, new: pipe.zadd("k", {new: middle}).zrem("k", new)),
        "20 highest": ({"zrevrange"}, lambda pipe, *_: pipe.zrange("k", 0, 19, desc=True, withscores=True)),
        "score of": ({"zscore"}, lambda pipe, member, _: pipe.zscore("k", member)),
        "rank of": ({"zrank"}, lambda pipe, member, _: pipe.zrank("k", member)),
    }
    found = {}
    for name, (commands, operation) in operations.items():
        client.delete("k")
        client.zadd("k", scores)
        client.config_resetstat()
        for _ in range(ROUNDS):
            pipe = client.pipeline(transaction=False)
            for member, new in zip(members, others, strict=True):
                operation(pipe, member, new)
            pipe.execute()
        stats = client.info("commandstats")
        found[name] = sum(stats[f"cmdstat_{command}"]["usec_per_call"] for command in commands)
    return found


def our_bytes(store: Store, members: int, random: Random) -> float:
    """Resident bytes for each set that is added to the store."""
    before = resident_bytes()
    for number in range(SETS[members]):
        packed = made(PackedSortedSet().add(scores_of(members, random))[0])
        store.set(f"feed:{members}:{number:08d}", pack(Entry(packed, number, 0, collection=True)))
    return (resident_bytes() - before) / SETS[members]


def their_bytes(client: Any, members: int, random: Random) -> float:
    before = client.info("memory")["used_memory_rss"]
    for number in range(SETS[members]):
        client.zadd(f"feed:{members}:{number:08d}", scores_of(members, random))
    return float(client.info("memory")["used_memory_rss"] - before) / SETS[members]


def main() -> None:
    configure_allocator()
    random = Random(1)
    how = "interpreted" if str(sorted_sets.__file__).endswith(".py") else "compiled"
    with redis() as address:
        client = Redis(port=int(address.rpartition(":")[2]))
        store = Store(1 << 40, "lru")
        for members in SETS:
            held, in_redis = our_bytes(store, members, random), their_bytes(client, members, random)
            verdict = f"{'PASS' if held <= GOAL * in_redis else 'FAIL'} (goal {GOAL})"
            print(f"bytes for a set of {members}: {held:,.0f}, in Redis {in_redis:,.0f}", end="")
            print(f", ratio {held / in_redis:.2f}  {verdict}")
        print(f"us for an operation ({how}), and what Redis needs; members: {', '.join(map(str, SIZES))}")
        rows: dict[str, list[str]] = {}
        for size in SIZES:
            scores, others = scores_of(size, random), [random.randbytes(8) for _ in range(OPERATIONS)]
            redis_us = theirs(client, scores, others)
            for name, us in ours(scores, others).items():
                rows.setdefault(name, []).append(f"{us:8.1f} /{redis_us[name]:5.1f}")
        for name, cells in rows.items():
            print(f"{name:20}{''.join(cells)}")
        client.close()


if __name__ == "__main__":
    main()
