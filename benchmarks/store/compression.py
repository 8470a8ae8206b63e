"""What compression with dictionaries costs: `python -m benchmarks compression [speed] [copies] [steps]`.

What it saves is in store_memory.py. Needs the group `benchmark`. For `speed`, clients with JsonCodec and 100
callers ask in turn: a node without compression, and one with it.
For `copies` they write to two nodes, which both hold each entry. Processor time and bytes are for each key,
as Linux reports them.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from itertools import count
from pathlib import Path
from statistics import mean, median
from timeit import repeat
from typing import Any, NamedTuple

from benchmarks.harness.records import LEAST_BYTES, MOST_BYTES, Record, cities, values
from cacheservice import Client, JsonCodec
from cacheservice.store import Dictionary, Entry, is_compressed, pack, train
from cacheservice.testing import ProcessCluster

SPEED_GOALS = {"get": 0.7, "get_many of 100": 0.7, "set": 0.6}
"""By operation: the least rate relative to that without compression."""
CALLERS = 100
ROUNDS = 15
ROUND_SECONDS = 0.4


class Nodes(NamedTuple):
    """The processes of a cluster."""

    address: str
    pids: list[int]

    def spent(self) -> tuple[float, int, int]:
        """Seconds of processor time until now, and the bytes that they have received and sent."""
        seconds, received, sent = 0.0, 0, 0
        for pid in self.pids:
            counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
            seconds += int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e9
            received += int(counters["rchar"])
            sent += int(counters["wchar"])
        return seconds, received, sent


class Round(NamedTuple):
    """All but the rate is for each key."""

    rate: float
    """Keys a second."""
    client_us: float
    node_us: float
    received_bytes: float
    sent_bytes: float


async def _round(operation: Callable[[int], Awaitable[int]], nodes: Nodes) -> Round:
    """With callers that ask again as soon as they are answered."""
    numbers = count()
    before = nodes.spent()
    began, client_before = time.perf_counter(), time.process_time()

    async def call() -> int:
        done = 0
        while time.perf_counter() - began < ROUND_SECONDS:
            done += await operation(next(numbers))
        return done

    done = sum(await asyncio.gather(*(call() for _ in range(CALLERS))))
    seconds, client_seconds = time.perf_counter() - began, time.process_time() - client_before
    node_seconds, received, sent = (
        (now - then) / done for now, then in zip(nodes.spent(), before, strict=True)
    )
    return Round(done / seconds, client_seconds * 1e6 / done, node_seconds * 1e6, received, sent)


def _operations(client: Client[Any], records: list[Record]) -> Iterator[Callable[[int], Awaitable[int]]]:
    """Those of SPEED_GOALS, each of which returns the number of keys."""
    keys = [f"city:{number}" for number in range(len(records))]

    async def get(number: int) -> int:
        assert await client.get(keys[number % len(keys)]) is not None
        return 1

    async def get_many(number: int) -> int:
        start = number * 100 % (len(keys) - 100)
        return len(await client.get_many(keys[start : start + 100]))

    async def set_(number: int) -> int:
        await client.set(keys[number % len(keys)], records[number % len(keys)])
        return 1

    yield from (get, get_many, set_)


def _report(name: str, rounds: dict[str, list[Round]]) -> None:
    goal = SPEED_GOALS[name]
    for way, own in rounds.items():
        ratio = median(one.rate / off.rate for one, off in zip(own, rounds["off"], strict=True))
        usual = Round(*(median(column) for column in zip(*own, strict=True)))
        verdict = "" if way == "off" else f"  {'PASS' if ratio >= goal else 'FAIL'} (goal {goal})"
        print(
            f"{name:18}{way:20}{usual.rate:10,.0f}{ratio:6.2f}"
            f"{usual.node_us:9.2f}{usual.client_us:11.2f}{usual.received_bytes:10.0f}{usual.sent_bytes:11.0f}{verdict}",
            flush=True,
        )


async def compare(ways: dict[str, Nodes], names: Iterable[str]) -> None:
    """Measures the operations with these names. One of the ways must be "off"."""
    records = [city for city in cities() if LEAST_BYTES <= len(json.dumps(city)) <= MOST_BYTES][:20_000]
    entries = [(f"city:{number}", record) for number, record in enumerate(records)]
    operations = {}
    async with AsyncExitStack() as stack:
        for way, nodes in ways.items():
            client = await stack.enter_async_context(Client(nodes.address, codec=JsonCodec(), timeout=10))
            for start in [*range(0, len(entries), 1_000)] * 2:
                await client.set_many(dict(entries[start : start + 1_000]))
            operations[way] = dict(zip(SPEED_GOALS, _operations(client, records), strict=True))
        head = f"{'100 callers':38}{'keys/s':>10}{'r':>6}{'node us':>9}{'client us':>11}"
        print(f"{head}{'bytes in':>10}{'bytes out':>11}")
        for name in names:
            rounds: dict[str, list[Round]] = {way: [] for way in ways}
            for number in range(ROUNDS):
                for way in list(ways)[:: 1 if number % 2 else -1]:
                    rounds[way].append(await _round(operations[way][name], ways[way]))
            _report(name, rounds)


def _started(stack: ExitStack, compression: str, size: int) -> Nodes:
    cluster = stack.enter_context(ProcessCluster(size, compression=compression))
    return Nodes(cluster.addresses[0], [node.process.pid for node in cluster.nodes])


def _compare(size: int, names: Iterable[str]) -> None:
    with ExitStack() as stack:
        ways = {compression: _started(stack, compression, size) for compression in ("off", "dictionary")}
        asyncio.run(compare(ways, names))


def speed() -> None:
    _compare(1, SPEED_GOALS)


def copies() -> None:
    _compare(2, ["set"])


def steps() -> None:
    """What it takes to compress an entry and to expand it. A node expands what others send, to check it."""
    print(f"{'records':18}{'value':>8}{'compress us':>13}{'decompress us':>11}")
    for source in ("cities", "pages"):
        written = values(source, "JsonCodec")[:5_000]
        dictionary = Dictionary(train(written[:2_000], None) or b"")
        entries = [pack(Entry(value, 1, 0)) for value in written[2_000:]]
        held = list(filter(is_compressed, map(dictionary.compress, entries)))
        compress, decompress = (
            _microseconds(dictionary.compress, entries),
            _microseconds(dictionary.decompress, held),
        )
        print(f"{source:18}{mean(map(len, written)):8.0f}{compress:13.1f}{decompress:11.1f}")


def _microseconds(step: Callable[[Any], object], items: Sequence[bytes]) -> float:
    return median(repeat(lambda: list(map(step, items)), number=1, repeat=ROUNDS)) * 1e6 / len(items)


PARTS = {"speed": speed, "copies": copies, "steps": steps}


def main() -> None:
    for name in sys.argv[1:] or PARTS:
        PARTS[name]()
        print()


if __name__ == "__main__":
    main()
