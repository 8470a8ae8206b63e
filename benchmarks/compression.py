"""What compression with dictionaries costs: `python -m benchmarks.compression [speed] [steps]`.

What it saves is in store_memory.py. Needs the extra `benchmark`. For the speed, clients with JsonCodec and
100 callers ask in turn: a node without compression, and one with it, once with `expand_values=False`.
Processor time and bytes are for each key, as Linux reports them.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack
from itertools import count
from pathlib import Path
from statistics import mean, median
from timeit import repeat
from typing import Any, NamedTuple

from benchmarks.peer_servers import free_ports, running
from benchmarks.records import LEAST_BYTES, MOST_BYTES, Record, cities, values
from cacheservice import Client, JsonCodec
from cacheservice.store import Dictionary, Entry, is_compressed, learned, pack

SPEED_GOALS = {"get": 0.7, "get_many of 100": 0.7, "set": 0.6}
"""By operation: the least rate relative to that without compression."""
CALLERS = 100
ROUNDS = 15
ROUND_SECONDS = 0.4


class NodeProcess(NamedTuple):
    address: str
    pid: int

    def spent(self) -> tuple[float, int]:
        """Seconds of processor time until now, and the bytes that it has sent."""
        nanoseconds = Path(f"/proc/{self.pid}/schedstat").read_text().split()[0]
        counters = dict(line.split(": ") for line in Path(f"/proc/{self.pid}/io").read_text().splitlines())
        return int(nanoseconds) / 1e9, int(counters["wchar"])


class Round(NamedTuple):
    rate: float
    """Keys a second."""
    node_us: float
    client_us: float
    """Processor time for each key."""
    sent_bytes: float
    """What the node has sent for each key."""


async def _round(operation: Callable[[int], Awaitable[int]], node: NodeProcess) -> Round:
    """With callers that ask again as soon as they are answered."""
    numbers = count()
    node_before, sent_before = node.spent()
    began, client_before = time.perf_counter(), time.process_time()

    async def call() -> int:
        done = 0
        while time.perf_counter() - began < ROUND_SECONDS:
            done += await operation(next(numbers))
        return done

    done = sum(await asyncio.gather(*(call() for _ in range(CALLERS))))
    seconds, client_seconds = time.perf_counter() - began, time.process_time() - client_before
    node_after, sent_after = node.spent()
    node_us, client_us = (node_after - node_before) * 1e6 / done, client_seconds * 1e6 / done
    return Round(done / seconds, node_us, client_us, (sent_after - sent_before) / done)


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
            f"{name:18}{way:16}{usual.rate:10,.0f}{ratio:6.2f}"
            f"{usual.node_us:9.2f}{usual.client_us:11.2f}{usual.sent_bytes:12.0f}{verdict}",
            flush=True,
        )


async def compare(off: NodeProcess, dictionary: NodeProcess) -> None:
    records = [city for city in cities() if LEAST_BYTES <= len(json.dumps(city)) <= MOST_BYTES][:20_000]
    entries = [(f"city:{number}", record) for number, record in enumerate(records)]
    nodes = {"off": off, "node expands": dictionary, "client expands": dictionary}
    operations = {}
    async with AsyncExitStack() as stack:
        for way, node in nodes.items():
            client = Client(node.address, codec=JsonCodec(), timeout=10, expand_values=way != "node expands")
            await stack.enter_async_context(client)
            for start in [*range(0, len(entries), 1_000)] * 2:
                await client.set_many(dict(entries[start : start + 1_000]))
            operations[way] = dict(zip(SPEED_GOALS, _operations(client, records), strict=True))
        print(f"{'100 callers':34}{'keys/s':>10}{'r':>6}{'node us':>9}{'client us':>11}{'bytes back':>12}")
        for name in SPEED_GOALS:
            rounds: dict[str, list[Round]] = {way: [] for way in nodes}
            for number in range(ROUNDS):
                for way in list(nodes)[:: 1 if number % 2 else -1]:
                    rounds[way].append(await _round(operations[way][name], nodes[way]))
            _report(name, rounds)


def speed() -> None:
    nodes = []
    with ExitStack() as stack:
        for port, compression in zip(free_ports(2), ("off", "dictionary"), strict=True):
            address = f"127.0.0.1:{port}"
            command = [sys.executable, "-m", "cacheservice", "serve", "--listen", address]
            command += ["--compression", compression]
            nodes.append(NodeProcess(address, stack.enter_context(running(command, address, "ready"))))
        asyncio.run(compare(*nodes))


def steps() -> None:
    """What it takes to compress an entry and to expand it. A node would have to expand what clients send."""
    print(f"{'records':18}{'value':>8}{'compress us':>13}{'expand us':>11}")
    for source in ("cities", "pages"):
        written = values(source, "JsonCodec")[:5_000]
        dictionary = Dictionary(learned(written[:2_000], None) or b"")
        entries = [pack(Entry(value, 1, 0)) for value in written[2_000:]]
        held = list(filter(is_compressed, map(dictionary.press, entries)))
        press, expand = _microseconds(dictionary.press, entries), _microseconds(dictionary.expand, held)
        print(f"{source:18}{mean(map(len, written)):8.0f}{press:13.1f}{expand:11.1f}")


def _microseconds(step: Callable[[Any], object], items: Sequence[bytes]) -> float:
    return median(repeat(lambda: list(map(step, items)), number=1, repeat=ROUNDS)) * 1e6 / len(items)


PARTS = {"speed": speed, "steps": steps}


def main() -> None:
    for name in sys.argv[1:] or PARTS:
        PARTS[name]()
        print()


if __name__ == "__main__":
    main()
