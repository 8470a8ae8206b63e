"""What it costs to move entries between nodes, beside Valkey Cluster and another build.

    python -m benchmarks moving [--other BUILD] [--rows join,drain] [--entries 600000] [--full] [--loaded]

Three nodes have two copies of each entry, mutual TLS and volumes. Valkey has three primaries and one copy,
and moves a quarter of its slots. So the figure to compare is the CPU time of all servers for each entry of
the node that comes or goes. A row ends when the old owners have dropped what has moved. Needs Linux.

    join     a fourth node starts
    drain    it gets SIGTERM
    restart  one of three gets SIGTERM, and starts again; Valkey only saves and loads its file
    crash    one of three gets SIGKILL, until each entry has two copies again; "copying" is the part of that
             after the node was declared dead

--loaded repeats the join and the drain beside capacity's 200 Redis callers, with a tenth of writes. It needs
Go. All servers then share core 0, also in the idle rows, so that the callers on core 1 saturate them.
A call fails if it gets an error or misses. A missing entry ends the run, except with --full.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from pathlib import Path

from benchmarks.cluster.capacity import KEYS
from benchmarks.cluster.moving_servers import Cost, OurMover, ValkeyMover
from benchmarks.harness.go import build_loader
from benchmarks.harness.production import Ours, make_credentials
from benchmarks.harness.turns import print_header, print_row

ROWS = ("join", "drain", "restart", "crash")


def print_costs(costs: dict[str, dict[str, Cost]], rows: list[str]) -> None:
    columns = ("entries", "seconds", "CPU µs for each", "CPU to the other build", "CPU to Valkey")
    print_header("Moving entries", "event", "servers", *columns)
    for row in rows + ["copying"] * ("crash" in rows):
        found = {name: own[row] for name, own in costs.items() if row in own}
        for name, cost in found.items():
            others = map(found.get, ("other", "Valkey"))
            ratios = (f"{cost.each_us / each.each_us:.2f}" if each else "" for each in others)
            print_row(row, name, f"{cost.entries:,}", f"{cost.seconds:.1f}", f"{cost.each_us:.1f}", *ratios)


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--other", type=Path, help="build/compiled of another checkout")
    parser.add_argument("--rows", type=lambda text: text.split(","), default=list(ROWS))
    parser.add_argument("--entries", type=int, default=600_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument(
        "--full", action="store_true", help="our nodes have too little memory for all entries"
    )
    parser.add_argument("--loaded", action="store_true")
    parser.add_argument("--no-valkey", action="store_true")
    parser.add_argument("--port", type=int, default=27_000, help="the first of 450")
    arguments = parser.parse_args()
    if not set(arguments.rows) <= set(ROWS):
        parser.error(f"the rows are {','.join(ROWS)}")
    if arguments.entries < KEYS or arguments.value_bytes < 8:
        parser.error(f"the minimum is {KEYS} entries of 8 bytes")
    if arguments.other and not (arguments.other / "cacheservice").is_dir():
        parser.error(f"there is no build in {arguments.other.resolve()}")
    return arguments


def main() -> None:
    arguments, costs, loaded = parse(), {}, []
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the servers end too.
    with tempfile.TemporaryDirectory() as path:
        folder = Path(path)
        make_credentials(folder)
        generator = build_loader(folder, "./capacity") if arguments.loaded else None
        builds = {"ours": OurMover(arguments, folder, arguments.port)}
        if arguments.other:
            other = builds["other"] = OurMover(arguments, folder, arguments.port + 150)
            other.program = ("env", f"PYTHONPATH={arguments.other.resolve()}", *Ours.program)
        for name, build in builds.items():
            print(name, file=sys.stderr)
            with build:
                loaded += [(name, *row) for row in build.run(generator)]
            costs[name] = build.costs
        if not arguments.no_valkey and arguments.rows != ["crash"]:
            print("Valkey", file=sys.stderr)
            with ValkeyMover(arguments, folder, arguments.port + 300) as valkey:
                valkey.run()
            costs["Valkey"] = valkey.costs
    print_costs(costs, arguments.rows)
    if loaded:
        columns = ("seconds", "to idle", "busy", "calls a second", "failed calls", "excluded")
        print_header("Under load", "servers", "event", *columns)
        for row in loaded:
            print_row(*row)


if __name__ == "__main__":
    main()
