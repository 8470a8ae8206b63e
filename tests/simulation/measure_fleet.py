"""What grows with the number of members, in a simulation that charges each node its real CPU time.

    python -m benchmarks fleet members [EVENT ...] [--machines 100] [--workers 1] [--other BUILD]

cold     all machines start within two seconds; only as the first event
term     a term that changes nothing
stall    a node pauses for a second
crash    a node is killed, and starts again after two seconds
roll     --restarts machines restart, one after the other
machine  a machine vanishes with its workers
noise    for --seconds, each node stalls once in ten minutes and then needs 30 s to catch up; a node joins,
         and tags are invalidated twice a second
steps    single pieces of work, without a cluster

The events happen to one cluster, in the given order. Calls use keys of which the affected nodes hold no copy,
and fail after --timeout seconds. A step is one callback, and a turn all that are due together.
There is no TLS, no socket, no garbage collector, and hardly any load.
"""

import argparse
import json
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path

from tests.simulation.fleet_events import Plan
from tests.simulation.fleet_steps import print_steps

EVENTS = ("cold", "term", "stall", "crash", "roll", "machine", "noise", "steps")
ROOT = Path(__file__).parents[2]
PROGRAM = f"""
import tests.simulation
tests.simulation.__path__.append({str(ROOT / "tests/simulation")!r})  # For a build that lacks the events.
from tests.simulation.fleet_events import main
main()
"""


def outcomes(build: Path, plan: Plan, events: list[str]) -> Iterator[Counter[str]]:
    """Simulates the events on a build, up to the first that does not end."""
    command = [sys.executable, "-c", PROGRAM, json.dumps(asdict(plan)), *events]
    environment = os.environ | {"PYTHONHASHSEED": "0", "PYTHONPATH": str(build.resolve())}
    with subprocess.Popen(command, cwd=build, env=environment, stdout=subprocess.PIPE) as process:
        yield from (Counter(json.loads(line)) for line in process.stdout or ())
    if process.returncode:
        sys.exit(f"the simulation of {build} has failed")


def row(event: str, outcome: Counter[str], other: Counter[str] | None = None) -> dict[str, object]:
    busiest = outcome["busiest CPU ms"]
    if outcome["invalidations"]:
        join = f"{outcome['join ms'] / 1_000:.1f} s" if "join ms" in outcome else "did not end"
        failed = f"{outcome['failed invalidations']} of {outcome['invalidations']} invalidations failed"
        event += f" ({outcome['stalls']} stalls; join: {join}; {failed})"
    return {
        "event": event,
        "seconds": f"{outcome['ms'] / 1_000:.1f}" if outcome["ended"] else "did not end",
        "terms": outcome["terms"],
        "failed calls": f"{outcome['failed calls']} of {outcome['calls']}",
        "slowest call, ms": outcome["slowest calls ms"],
        "healthy nodes excluded": outcome["excluded"],
        "longest step; turn, ms": f"{outcome['step ms']}; {outcome['turn ms']}",
        "turns over 50 ms": outcome["long turns"],
        "CPU ms: median; busiest node": f"{outcome['median CPU ms']}; {busiest}",
        "busiest to the other build": f"{busiest / other['busiest CPU ms']:.2f}" if other else "",
    }


def print_cells(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("events", nargs="*", metavar="EVENT", default=["term", "stall", "crash"])
    parser.add_argument("--other", type=Path, help="build/compiled of another checkout")
    parser.add_argument("--disks", action="store_true", help="votes are saved, and restarts are graceful")
    for name in ("machines", "workers", "zones", "restarts", "seconds", "timeout", "seed"):
        parser.add_argument(f"--{name}", type=int, default=getattr(Plan(100), name))
    options = vars(parser.parse_args())
    events, other, plan = options.pop("events"), options.pop("other"), Plan(**options)
    if not set(events) <= set(EVENTS) or "cold" in events[1:]:
        parser.error(f"the events are: {', '.join(EVENTS)}; cold must be the first")
    if "steps" in events:
        print_steps(plan.machines, plan.workers)
    if events := [each for each in events if each != "steps"]:
        print_cells(*(columns := row("", Counter())))
        print_cells(*["---"] * len(columns))
        theirs = iter(list(outcomes(other, plan, events)) if other else ())
        for outcome, event in zip(outcomes(ROOT, plan, events), events, strict=False):
            if beside := next(theirs, None):
                print_cells(*row(f"{event}, other build", beside).values())
            print_cells(*row(event, outcome, beside).values())


if __name__ == "__main__":
    main()
