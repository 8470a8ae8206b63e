"""What it costs to move entries between nodes, and when a node is away, beside Valkey and another build.

    python -m benchmarks moving [--other BUILD] [--rows join,drain] [--entries 600000] [--full] [--loaded]

Three nodes have two copies of each entry, mutual TLS and volumes. Valkey has three primaries and one copy,
and moves a quarter of its slots. So the figure to compare is the CPU time of all servers for each entry of
the node that comes or goes. A row ends when the old owners have dropped what has moved. Needs Linux.

    join     a fourth node starts
    drain    it gets SIGTERM
    restart  one of three drains, and starts again; Valkey only saves and loads its file
    crash    one of three gets SIGKILL, until each entry has two copies again; "copying" is the part of that
             after the node was declared dead

--loaded repeats the join and the drain beside capacity's 200 Redis callers, with a tenth of writes. It needs
Go. All servers then share core 0, also in the idle rows, so that the callers on core 1 saturate them.
A call fails if it gets an error or misses. A missing entry ends the run, except with --full.

The rows of the second table share a cluster of their own. Each second, a client changes 200 keys, a fifth of
them by deletion, and reads 200 hot keys and 200 changed ones.

    pause    one of three is frozen for 12 seconds
    back     it gets SIGTERM, and starts again with its volume
    killed   it gets SIGKILL, and starts again
    gone     it gets SIGKILL, and stays away
    twice    a pause, and three seconds later a pause of another node
    rolling  the nodes are filled until all evict; then each restarts as soon as the one before is ready

The seconds last from the signal, or the end of the last pause, until the entries have two copies again. CPU
time and bytes are net of what the client caused just before. Lost entries are those of a sample that is not
read meanwhile. A lost hit is a read of a hot key that missed or failed; nobody stores the key again. A stale
value is older than a confirmed change, and fails the run. All changed keys are read again after each row.
Valkey has three primaries with a replica each, of which only replicas are away, and it is never full.

The bytes are all those on loopback. If other programs use it, give the run its own:

    unshare -rn sh -c 'ip link set lo up && python -m benchmarks moving --rows pause,back'
"""

import argparse
import signal
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import cacheservice
from benchmarks.cluster.capacity import KEYS
from benchmarks.cluster.moving_away import AWAY_ROWS, COLUMNS, OursAway, Outcome, ValkeyAway
from benchmarks.cluster.moving_servers import Cost, Mover, OurMover, ValkeyMover
from benchmarks.harness.go import build_loader
from benchmarks.harness.production import make_credentials
from benchmarks.harness.turns import print_header, print_row

MOVING_ROWS = ("join", "drain", "restart", "crash")
ROWS = MOVING_ROWS + AWAY_ROWS
SIDES = ("ours", "other", "Valkey")


def print_costs(costs: dict[str, dict[str, Cost]], rows: list[str]) -> None:
    columns = ("entries", "seconds", "CPU µs for each", "CPU to the other build", "CPU to Valkey")
    print_header("Moving entries", "event", "servers", *columns)
    for row in rows + ["copying"] * ("crash" in rows):
        found = {name: own[row] for name, own in costs.items() if row in own}
        for name, cost in found.items():
            others = map(found.get, ("other", "Valkey"))
            ratios = (f"{cost.each_us / each.each_us:.2f}" if each else "" for each in others)
            print_row(row, name, f"{cost.entries:,}", f"{cost.seconds:.1f}", f"{cost.each_us:.1f}", *ratios)


def ratios(own: Outcome, other: Outcome | None) -> str:
    """Of the seconds, the CPU time and the bytes. A figure below 0.1 is noise, and no divisor."""
    if other is None or other is own:
        return ""
    pairs = zip(own[:3], other[:3], strict=True)
    return " / ".join(f"{our / their:.3f}" if their >= 0.1 else "-" for our, their in pairs)


def print_outcomes(outcomes: dict[str, dict[str, Outcome]]) -> None:
    compared = ("seconds / CPU / MB to the other build", "to Valkey")
    print_header("A node is away", "event", "servers", *COLUMNS, *compared)
    for row, found in outcomes.items():
        for side, own in found.items():
            print_row(row, side, *own.cells(), *(ratios(own, found.get(each)) for each in SIDES[1:]))


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--other", type=Path, help="build/compiled of another checkout")
    parser.add_argument("--rows", type=lambda text: text.split(","), default=list(ROWS))
    parser.add_argument("--entries", type=int, default=600_000, help="a node has two thirds of them")
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument(
        "--full", action="store_true", help="our nodes have too little memory for all entries"
    )
    parser.add_argument("--loaded", action="store_true")
    parser.add_argument("--sides", type=lambda text: text.split(","), help=f"some of {','.join(SIDES)}")
    parser.add_argument("--port", type=int, default=27_000, help="the first of 450")
    arguments = parser.parse_args()
    if not set(arguments.rows) <= set(ROWS):
        parser.error(f"the rows are {','.join(ROWS)}")
    possible = [side for side in SIDES if side != "other" or arguments.other]
    arguments.sides = arguments.sides or possible
    if not set(arguments.sides) <= set(possible):
        parser.error(f"the sides are {','.join(SIDES)}, and other needs --other")
    if arguments.entries < KEYS or arguments.value_bytes < 8:
        parser.error(f"the minimum is {KEYS} entries of 8 bytes")
    if arguments.other and not (arguments.other / "cacheservice").is_dir():
        parser.error(f"there is no build in {arguments.other.resolve()}")
    return arguments


@contextmanager
def servers_of(side: str, arguments: argparse.Namespace, ours: type, valkey: type) -> Iterator[Mover]:
    print(side, file=sys.stderr)
    with tempfile.TemporaryDirectory() as path:
        make_credentials(Path(path))
        place = arguments, Path(path), arguments.port + 150 * SIDES.index(side)
        build = arguments.other if side == "other" else Path(cacheservice.__file__).parents[1]
        with valkey(*place) if side == "Valkey" else ours(*place, build) as servers:
            yield servers


def compare_moving(arguments: argparse.Namespace, rows: list[str]) -> None:
    costs, loaded = {}, []
    for side in arguments.sides:
        with servers_of(side, arguments, OurMover, ValkeyMover) as servers:
            if side != "Valkey":
                generator = build_loader(servers.folder, "./capacity") if arguments.loaded else None
                loaded += [(side, *row) for row in servers.run(generator)]
            elif rows != ["crash"]:
                servers.run()
        costs[side] = servers.costs
    print_costs(costs, rows)
    if loaded:
        columns = ("seconds", "to idle", "busy", "calls a second", "failed calls", "excluded")
        print_header("Under load", "servers", "event", *columns)
        for row in loaded:
            print_row(*row)


def compare_away(arguments: argparse.Namespace, rows: list[str]) -> None:
    outcomes: dict[str, dict[str, Outcome]] = {row: {} for row in rows}
    try:
        for side in arguments.sides:
            with servers_of(side, arguments, OursAway, ValkeyAway) as servers:
                if possible := [row for row in rows if hasattr(servers, row)]:
                    for row, outcome in servers.run_away_rows(possible):
                        outcomes[row][side] = outcome
    finally:
        print_outcomes(outcomes)  # The rows before a failure may have taken an hour.
    if any(each.seen["stale"] for found in outcomes.values() for each in found.values()):
        sys.exit("stale values were served")


def main() -> None:
    arguments = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # So that the servers end too.
    for compare, own in ((compare_moving, MOVING_ROWS), (compare_away, AWAY_ROWS)):
        if rows := [row for row in own if row in arguments.rows]:
            compare(arguments, rows)


if __name__ == "__main__":
    main()
