"""What an entry costs in resident memory, beside a real redis-server.

    python -m benchmarks memory [policies] [records]

Each figure of ours is the growth of a process of its own, with the allocator settled as a node settles it,
divided by the number of entries.

`policies` measures when the store is first full, and after every entry has been renewed several times.
`accounted` is what the store reckons with (ENTRY_OVERHEAD in cacheservice/store/entry.py comes from the
column `overhead`). `records` fills a node's shard with those of records.py, with and without compression.
"""

import gc
import subprocess
import sys
from collections.abc import Iterator, Mapping
from mmap import PAGESIZE
from pathlib import Path
from random import Random
from statistics import mean
from struct import Struct

from benchmarks.harness import records
from benchmarks.harness.redis_server import RedisCache, redis_server
from cacheservice.clock import ManualClock
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Set
from cacheservice.node.shard import writing
from cacheservice.node.shard.shard import Shard
from cacheservice.server.process.memory import configure_allocator, resident_bytes
from cacheservice.store import POLICIES, Entry, Store, cost_of_one, pack
from cacheservice.store.entry import cost_in_bytes

ENTRIES = {100: 1_000_000, 2_048: 200_000}
"""By size of the values: the number of entries."""
RENEWALS = 3
GOALS = {100: 1.0, 2_048: 0.9}
"""By size of the values: the most memory relative to Redis."""
GOALS_WITH_COMPRESSION = {"json": 0.40, "JsonCodec": 0.40, "msgpack": 0.55}
LONGEST_TTL_MS = 3_600_000
CALLS_PER_UPKEEP = 500
"""As in a node that gets 10,000 calls a second."""

_SIZES = Struct("<II")


def key_of(number: int) -> str:
    return f"user:{number:010d}"


def measure(policy: str, value_bytes: int, entries: int) -> None:
    """Prints bytes an entry: filled, renewed, overhead, accounted."""
    configure_allocator()
    gc.collect()
    before = resident_bytes()
    store = Store(entries, policy, cost=cost_of_one)

    def put(number: int) -> None:
        store.set(key_of(number), pack(Entry(bytes(value_bytes), number, 0, 1 + number % LONGEST_TTL_MS)))

    def resident() -> float:
        gc.collect()
        return (resident_bytes() - before) / len(store)

    for number in range(entries):
        put(number)
    filled = resident()
    for number in range(entries, (1 + RENEWALS) * entries):
        put(number)
        # As often as makes the policies remember the most.
        for _ in range(2):
            store.get(key_of(number - number * 7919 % entries), 0)
    renewed = resident()
    key, packed = key_of(0), pack(Entry(bytes(value_bytes), 1, 0, 1))
    accounted = cost_in_bytes(policy)(key, packed)
    print(filled, renewed, renewed - len(key) - len(packed), accounted)


def measure_redis(value_bytes: int, entries: int) -> tuple[float, float]:
    """Bytes an entry of a redis-server: filled, and renewed as often."""

    def put(numbers: range) -> None:
        for start in range(numbers.start, numbers.stop, 1_000):
            pipeline = server.client.pipeline(transaction=False)
            for number in range(start, min(start + 1_000, numbers.stop)):
                pipeline.set(key_of(number), bytes(value_bytes), px=LONGEST_TTL_MS + number)
            pipeline.execute()

    with redis_server("allkeys-lru") as server:
        before = redis_resident_bytes(server)
        put(range(entries))
        filled = (redis_resident_bytes(server) - before) / entries
        server.client.config_set("maxmemory", int(server.client.info("memory")["used_memory"]))
        put(range(entries, (1 + RENEWALS) * entries))
        return filled, (redis_resident_bytes(server) - before) / int(server.client.dbsize())


def of_policies() -> None:
    print("bytes an entry, keys of 15 bytes, with times to live; r is the ratio to redis-server")
    head = f"{'':10}{'value':>7}{'entries':>11}{'filled':>9}{'r':>6}{'renewed':>9}{'r':>6}"
    print(f"{head}{'overhead':>10}{'accounted':>11}")
    for value_bytes, entries in ENTRIES.items():
        redis_filled, redis_renewed = measure_redis(value_bytes, entries)
        print(
            f"{'redis':10}{value_bytes:7,}{entries:11,}{redis_filled:9.0f}{1:6.2f}{redis_renewed:9.0f}{1:6.2f}"
        )
        for policy in POLICIES:
            row = f"measure({policy!r}, {value_bytes}, {entries})"
            row = f"from benchmarks.store.memory import measure; {row}"
            done = subprocess.run([sys.executable, "-c", row], check=True, capture_output=True, text=True)
            filled, renewed, overhead, accounted = map(float, done.stdout.split())
            goal = GOALS[value_bytes]
            verdict = "PASS" if max(filled / redis_filled, renewed / redis_renewed) <= goal else "FAIL"
            print(
                f"{policy:10}{value_bytes:7,}{entries:11,}{filled:9.0f}{filled / redis_filled:6.2f}"
                f"{renewed:9.0f}{renewed / redis_renewed:6.2f}{overhead:10.0f}{accounted:11.0f}"
                f"  {verdict} (goal {goal})",
                flush=True,
            )


def empty_shard(compressed: str, max_bytes: int = 1 << 30, policy: str = "lru") -> Shard:
    """That of a node, in a process whose allocator is set as a node's is."""
    configure_allocator()
    clock = ManualClock()
    namespaces = Namespaces(NamespacePolicy(is_compressed=compressed == "dictionary"))
    return Shard("n1", Store(max_bytes, policy), clock, namespaces, Random(1))


def as_stream(key: str, value: bytes) -> bytes:
    return _SIZES.pack(len(key), len(value)) + key.encode() + value


def streamed_entries() -> Iterator[tuple[str, bytes]]:
    """Reads what `as_stream` has made from the standard input, and never holds more than an entry of it."""
    read = sys.stdin.buffer.read
    while sizes := read(_SIZES.size):
        key, value = map(read, _SIZES.unpack(sizes))
        yield key.decode(), value


def measure_shard(compressed: str) -> None:
    """Stores the entries that come from the standard input, and prints the bytes that one takes."""
    shard = empty_shard(compressed)
    gc.collect()
    before = resident_bytes()
    for number, (key, value) in enumerate(streamed_entries()):
        writing.apply_plain(shard, [Set(key, value)], with_changes=False)
        if number % CALLS_PER_UPKEEP == 0:
            shard.compression.maintain()
    gc.collect()
    print((resident_bytes() - before) / len(shard.store))


def redis_resident_bytes(server: RedisCache) -> int:
    """As `resident_bytes`. What Redis itself reports is up to a tenth of a second old."""
    _, resident, of_files, *_ = Path(f"/proc/{server.client.info()['process_id']}/statm").read_text().split()
    return (int(resident) - int(of_files)) * PAGESIZE


def records_in_redis(entries: Mapping[str, bytes]) -> float:
    items = list(entries.items())
    with redis_server("allkeys-lru") as server:
        before = redis_resident_bytes(server)
        for start in range(0, len(items), 1_000):
            server.client.mset(dict(items[start : start + 1_000]))
        return (redis_resident_bytes(server) - before) / len(items)


def records_in_shard(entries: Mapping[str, bytes], compressed: str) -> float:
    code = f"from benchmarks.store.memory import measure_shard; measure_shard({compressed!r})"
    stream = b"".join([as_stream(*entry) for entry in entries.items()])
    return float(subprocess.check_output([sys.executable, "-c", code], input=stream))


def of_records() -> None:
    print(f"{'records':25}{'entries':>8}{'value':>8}{'redis':>8}{'off':>7}{'r':>6}{'dictionary':>12}{'r':>6}")
    for source, make in records.MIXES.items():
        for codec in records.CODECS:
            entries = make(codec)
            redis = records_in_redis(entries)
            off, dictionary = (records_in_shard(entries, compressed) for compressed in ("off", "dictionary"))
            goal = None if source in records.SMALL_SOURCES else GOALS_WITH_COMPRESSION.get(codec)
            verdict = (
                f"  {'PASS' if dictionary / redis <= goal else 'FAIL'} (goal {goal:.2f})" if goal else ""
            )
            print(
                f"{source + ', ' + codec:25}{len(entries):8,}"
                f"{mean(map(len, entries.values())):8.0f}{redis:8.0f}"
                f"{off:7.0f}{off / redis:6.2f}{dictionary:12.0f}{dictionary / redis:6.2f}{verdict}",
                flush=True,
            )


PARTS = {"policies": of_policies, "records": of_records}


def main() -> None:
    for name in sys.argv[1:] or PARTS:
        PARTS[name]()
        print()


if __name__ == "__main__":
    main()
