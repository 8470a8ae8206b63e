"""Every feature through every interface that offers it, beside Valkey, with the worst rows first.

    python -m benchmarks features [--interfaces python redis] [--only get 'hash.*'] [--save after.csv]
    python -m benchmarks features --load after.csv --before before.csv

    stubs       generated stubs in Go, beside rueidis
    python      SyncClient from one thread, beside redis-py with hiredis
    asyncio     Client from one task, beside redis-py
    tasks       Client from 32 tasks, beside redis-py
    go          the Go client, beside rueidis
    typescript  the TypeScript client, beside ioredis
    java        the Java client, beside Jedis
    redis       the Redis port, under redis-py and valkey-benchmark
    cli         the command line, beside valkey-cli

It takes 9 to 15 minutes, and needs Linux, Go, npm and Maven. Each side has one server. A row has a small
input, and a large one of ten times the size. The four take turns, and every result is checked. A ratio is our
time divided by the peer's, as the median of the rounds, and pairs of figures are "ours / the peer's". Growth
is the time for the large input divided by that for the small one, and ours is marked if it is above 13. A
server's CPU time leaves out its child processes, in which a node runs Lua and Valkey writes an RDB file.
In the rows named "CPU of 64 callers", the time is the CPU time of the client's own process.
"""

import argparse
import gc
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import NamedTuple

import redis
import uvloop

from benchmarks.features import command_line, python, python_rows, redis_port, table, workers
from benchmarks.features.measure import Driver, four_servers, measure, warm_up
from benchmarks.features.rows import Row
from benchmarks.harness.unavailable import BenchmarkImpossible


class Interface(NamedTuple):
    rows: Sequence[Row]
    start: Callable[[], AbstractContextManager[Driver]]
    warm_up_seconds: float = 0
    """For each row, before the first is timed."""


INTERFACES = {
    "stubs": Interface(workers.STUB_ROWS, partial(workers.go, "stubs")),
    "python": Interface(python_rows.ROWS, partial(nullcontext, python.blocking)),
    "asyncio": Interface(python_rows.ROWS, partial(nullcontext, python.asynchronous)),
    "tasks": Interface(python_rows.CONCURRENT_ROWS, partial(nullcontext, python.asynchronous)),
    "go": Interface(workers.CLIENT_ROWS, partial(workers.go, "client")),
    "typescript": Interface(workers.CLIENT_ROWS, workers.node, 0.3),
    "java": Interface(workers.CLIENT_ROWS, workers.java, 1.0),
    "redis": Interface(redis_port.ROWS, partial(nullcontext, redis_port.driver)),
    "cli": Interface(command_line.ROWS, command_line.start),
}


async def run(name: str, rows: Sequence[Row], rounds: int, seconds: float) -> list[table.Result]:
    """Returns the results of the rows that have worked, and prints the errors of the others."""
    interface, results = INTERFACES[name], []
    with four_servers() as four, interface.start() as driver:
        if interface.warm_up_seconds:
            # All rows share the code of these two, whichever are chosen.
            await warm_up(driver, python_rows.named("get; set"), four, 5 * interface.warm_up_seconds)
            await warm_up(
                driver, [row for row in rows if not row.size.is_bulk], four, interface.warm_up_seconds
            )
        for row in rows:
            gc.collect()
            gc.freeze()  # A full collection of the modules and the inputs would take as long as a turn.
            try:
                results.append(seen := await measure(name, driver, row, four, rounds, seconds))
            except Exception:
                print(f"{name}: {row.name} has failed:\n{traceback.format_exc()}", file=sys.stderr)
            else:
                ratios = f"{seen.ratio_small:.2f} and {seen.ratio_large:.2f}, growth {seen.growth:.1f}"
                print(f"{name}: {row.name}: {ratios}", file=sys.stderr)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--interfaces", nargs="+", choices=INTERFACES, default=list(INTERFACES))
    parser.add_argument("--only", nargs="+", default=["*"], help="names of rows, with * as a wildcard")
    parser.add_argument("--rounds", type=int, default=5, help="rows with long calls take about half as many")
    parser.add_argument("--seconds", type=float, default=0.02, help="of each turn")
    parser.add_argument("--scale", type=int, default=1, help="multiplies the inputs of rows with long calls")
    parser.add_argument("--save", type=Path, help="write the results to this CSV file")
    parser.add_argument("--load", type=Path, help="print saved results instead of measuring")
    parser.add_argument("--before", type=Path, help="saved results to compare with")
    options = parser.parse_args()
    before = table.load(options.before) if options.before else []
    chosen = {
        name: [
            row.scaled(options.scale)
            for row in INTERFACES[name].rows
            if any(fnmatchcase(row.name, pattern) for pattern in options.only)
        ]
        for name in options.interfaces
    }
    if not any(chosen.values()):
        known = dict.fromkeys(row.name for name in chosen for row in INTERFACES[name].rows)
        parser.error(f"--only matches none of: {'; '.join(known)}")
    if options.load:
        names = {(name, row.name) for name, rows in chosen.items() for row in rows}
        table.print_results([each for each in table.load(options.load) if each[:2] in names], before)
        return
    if not redis.utils.HIREDIS_AVAILABLE:
        raise BenchmarkImpossible("hiredis is not installed")
    results: list[table.Result] = []
    for name, rows in chosen.items():
        if rows:
            results += uvloop.run(run(name, rows, options.rounds, options.seconds))
        if options.save:
            table.save(results, options.save)
    table.print_results(results, before)
    if failed := sum(map(len, chosen.values())) - len(results):
        sys.exit(f"{failed} rows have failed")


if __name__ == "__main__":
    try:
        main()
    except BenchmarkImpossible as error:
        sys.exit(str(error))
