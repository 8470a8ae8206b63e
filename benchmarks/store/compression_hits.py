"""The hit ratio that follows from compression, beside a real redis-server: a recorded log, with real records.

    python -m benchmarks compression_hits [--limit REQUESTS]

Prints a table and writes docs/images/compression.png, in 15 minutes. It wants what store_memory.py and
store_hits.py want. Each key of the log stands for one record. Both caches get a limit, but count their memory
differently; so what is compared is by how much the resident memory of each process has grown in the end.
"""

from __future__ import annotations

import gc
import subprocess
import sys
from argparse import ArgumentParser
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from itertools import cycle
from math import log
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import numpy
from matplotlib import pyplot

from benchmarks.harness.records import key_of, values
from benchmarks.harness.redis_server import redis_server
from benchmarks.harness.workloads import Workload, load
from benchmarks.store.hit_ratio import REDIS_POLICIES, Table
from benchmarks.store.memory import (
    CALLS_PER_UPKEEP,
    as_stream,
    empty_shard,
    redis_resident_bytes,
    streamed_entries,
)
from benchmarks.store.plot import COLOURS, memory_axis
from cacheservice.node.operations import Get, GetOutcome, Set
from cacheservice.node.shard import reading, writing
from cacheservice.server.process.memory import resident_bytes

LOG = "scarab_recs"
REQUESTS = 300_000
CODEC = "json"
LIMITS = {"cities": (3, 6, 12, 24), "pages": (4, 8, 16, 32)}
"""By kind of record: megabytes for entries."""
PICTURE = Path(__file__).resolve().parents[2] / "docs/images/compression.png"


class Point(NamedTuple):
    resident: int
    """Growth of the process in bytes."""
    hits: float
    """In percent."""


Curves = Mapping[str, list[Point]]


def with_records(recorded: Workload, source: str) -> tuple[Workload, dict[str, bytes]]:
    """The log with the keys and sizes of records, and the records by key."""
    names = {key: key_of(number) for number, key in enumerate(dict.fromkeys(recorded.keys))}
    records = dict(zip(names.values(), cycle(values(source, CODEC))))
    keys = [names[key] for key in recorded.keys]
    return replace(recorded, keys=keys, sizes=[len(records[key]) for key in keys]), records


def serve(compressed: str, max_bytes: int) -> None:
    """Answers the requests that come from the standard input, each with the value to store on a miss."""
    shard = empty_shard(compressed, max_bytes, "adaptive")
    gc.collect()
    before = resident_bytes()
    for number, (key, value) in enumerate(streamed_entries()):
        if number % CALLS_PER_UPKEEP == 0:
            shard.compression.maintain()
        answer = reading.get(shard, Get(key))
        if answer.outcome == GetOutcome.HIT:
            assert answer.value == value
        else:
            writing.apply_plain(shard, [Set(key, value)], with_changes=False)
    gc.collect()
    print(resident_bytes() - before, 100 * shard.store.stats.hits / shard.store.stats.reads)


def of_shard(compressed: str, workload: Workload, records: Mapping[str, bytes], max_bytes: int) -> Point:
    """In a process of its own, which never holds more of the log than a request."""
    code = f"from benchmarks.store.compression_hits import serve; serve({compressed!r}, {max_bytes})"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdin is not None
        for key in workload.keys:
            child.stdin.write(as_stream(key, records[key]))
        resident, hits = child.communicate()[0].split()
    return Point(int(resident), float(hits))


def of_redis(policy: str, workload: Workload, max_bytes: int) -> Point:
    """Its values have the lengths of the records; their content makes no difference to Redis."""
    with redis_server(policy) as server:
        server.limit(max_bytes)
        before = redis_resident_bytes(server)
        missed = server.miss_ratio(workload, ms_per_request=REDIS_POLICIES[policy])
        return Point(redis_resident_bytes(server) - before, 100 * (1 - missed))


def curves(workload: Workload, records: Mapping[str, bytes], source: str) -> Curves:
    caches = {
        "cacheservice, compressed": partial(of_shard, "dictionary", workload, records),
        "cacheservice": partial(of_shard, "off", workload, records),
        **{f"Redis, {policy}": partial(of_redis, policy, workload) for policy in REDIS_POLICIES},
    }
    return {name: [run(limit * 10**6) for limit in LIMITS[source]] for name, run in caches.items()}


def at_equal_memory(title: str, found: Curves) -> Table:
    """Hits at the least and the most memory that all curves cover, and between; read off the lines."""
    least = max(points[0].resident for points in found.values())
    most = min(points[-1].resident for points in found.values())
    table = Table(f"Percent of hits: {title}", list(found))
    for size in (least, (least * most) ** 0.5, most):
        hits = [
            float(numpy.interp(log(size), [log(at) for at, _ in points], [hits for _, hits in points]))
            for points in found.values()
        ]
        table.rows.append((f"{size / 1e6:.1f} MB", hits))
    return table


def draw(results: Mapping[str, Curves], path: Path) -> None:
    styles = (
        (COLOURS["adaptive"], "D", "-"),
        (COLOURS["lfu"], "D", "-"),
        (COLOURS["lru"], "o", "--"),
        (COLOURS["s3fifo"], "s", "--"),
    )
    figure, panels = pyplot.subplots(1, len(results), figsize=(10, 4), sharey=True, layout="constrained")
    for panel, (title, found) in zip(panels, results.items(), strict=True):
        for (name, points), (colour, marker, line) in zip(found.items(), styles, strict=True):
            sizes, hits = zip(*points, strict=True)
            panel.plot(
                sizes, hits, line, label=name, color=colour, marker=marker, linewidth=1.4, markersize=4
            )
        panel.set_title(title, fontsize=11)
        memory_axis(panel, steps=(1, 2, 5))
    panels[0].set_ylabel("hits, % of requests")
    panels[0].legend(loc="lower right", frameon=False)
    figure.supxlabel("resident memory, beyond that of the empty process (logarithmic)", fontsize=10)
    figure.savefig(path, dpi=110)


def main() -> None:
    parser = ArgumentParser(description="Draw hits against memory with compression, without, and for Redis.")
    parser.add_argument("--limit", type=int, default=REQUESTS, help="read so many requests of the log")
    recorded = load(LOG, parser.parse_args().limit)
    results = {}
    for source in LIMITS:
        workload, records = with_records(recorded, source)
        title = f"{source}, JSON of {fmean(map(len, records.values())):,.0f} bytes"
        results[title] = curves(workload, records, source)
        at_equal_memory(title, results[title]).print()
    draw(results, PICTURE)


if __name__ == "__main__":
    main()
