"""What users and the origin notice when all nodes of a cluster are killed at once, and start again.

    python -m benchmarks restart [--rate 8000] [--keys 5000] [--alpha 0.99] [--only NAME]

Three nodes are read 8,000 times a second, in front of an origin that dies at a tenth of that. They come back
empty, with a limit of the loads a second; warmed from the readers' access log; and with their snapshots.
The last two pass if the hit ratio is back at 99 % of before within ten seconds of all nodes being ready.
"""

import argparse
import asyncio
import os
from pathlib import Path
from tempfile import TemporaryDirectory

import uvloop

from benchmarks.demos.restart_run import GOAL_SECONDS, RESTARTS, Recovery, Restart, SteadyLoad, run
from benchmarks.harness.steady_load import print_table, say


def rows(restart: Restart, seen: Recovery) -> dict[str, str]:
    recovered, end = seen.recovered, seen.times[-1] + 1
    verdict = "PASS" if seen.meets_goal else "FAIL"
    return {
        "hit ratio before": f"{seen.before:.2%}",
        "all nodes ready after": f"{seen.ready:.1f} s",
        "99 % of that ratio after": "not yet" if recovered is None else f"{recovered:.1f} s",
        f"  within {GOAL_SECONDS} s of ready": verdict if restart.has_goal else "",
        "origin queries": f"{len(seen.queries):,}",
        "  in a second, most": f"{max(seen.queries_by_second):,}",
        "failed reads": f"{sum(seen.failed):,}",
        "  until the nodes were ready": f"{seen.failed_between(0, seen.ready):,}",
        "  later": f"{seen.failed_between(seen.ready, end):,}",
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rate", type=float, default=SteadyLoad.rate, help="reads a second")
    parser.add_argument("--keys", type=int, default=SteadyLoad.keys, help="keys that are read")
    parser.add_argument("--alpha", type=float, default=SteadyLoad.alpha, help="exponent of Zipf's law")
    parser.add_argument("--only", choices=[restart.name for restart in RESTARTS], help="one way to start")
    options = parser.parse_args()
    if options.rate < 1_000:
        parser.error("--rate must be at least 1000, at which the database has one worker")
    load = SteadyLoad(options.rate, options.keys, options.alpha)
    results: dict[str, Recovery] = {}
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        for restart in RESTARTS:
            if options.only in (None, restart.name):
                with TemporaryDirectory() as folder:
                    results[restart.name] = runner.run(run(restart, load, Path(folder)))
                say(f"{restart.name}: done, load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    print_table({each.name: rows(each, results[each.name]) for each in RESTARTS if each.name in results})


if __name__ == "__main__":
    main()
