"""Puts real nodes under faults, and prints a Markdown table. Exits with 1 if a promise is broken."""

import argparse
import os
import sys
from pathlib import Path

from tests.faults.checkers import find_porcupine
from tests.faults.jobs import execute
from tests.faults.report import Report, table_header
from tests.faults.run import Run
from tests.faults.scenarios import SCENARIOS, Scenario


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.faults", description=__doc__)
    parser.add_argument("scenarios", nargs="*", help=f"by default all: {' '.join(SCENARIOS)}")
    parser.add_argument("--seconds", type=float, default=60, help="for how long new faults start")
    parser.add_argument("--jobs", type=int, default=1, help="number of scenarios that run side by side")
    parser.add_argument("--busy", action="store_true", help="run two endless loops per core meanwhile")
    parser.add_argument("--output", type=Path, default=Path("build/faults"), help="for histories and logs")
    parser.add_argument("--explain", action="store_true", help="print the anomalies of earlier runs")
    system = parser.add_mutually_exclusive_group()
    system.add_argument("--strict", action="store_true", help="test strict consistency")
    system.add_argument("--redis", action="store_true", help="test Redis Cluster")
    arguments = parser.parse_args()
    known = [name for name, scenario in SCENARIOS.items() if not arguments.redis or suits_redis(scenario)]
    if not set(arguments.scenarios) <= set(known):
        parser.error(f"scenarios must be among: {' '.join(known)}")
    if arguments.strict and not find_porcupine():
        parser.error("porcupine is missing: run `make tools`")
    if not arguments.explain and os.geteuid():
        parser.error("network namespaces need root")
    arguments.scenarios = list(dict.fromkeys(arguments.scenarios or known))
    return arguments


def suits_redis(scenario: Scenario) -> bool:
    needs_setup = scenario.flags or scenario.host_flags or scenario.clock_offsets or scenario.ballast
    return not needs_setup and not scenario.has_sides and scenario is not SCENARIOS["join-leave"]


def main() -> int:
    options = parse_arguments()
    runs = [
        Run(name, options.seconds, options.output, options.strict, options.redis, options.busy)
        for name in options.scenarios
    ]
    if options.explain:
        runs = [run for run in runs if run.folder.exists()]
        if not runs:
            sys.exit(f"{options.output} has no such runs")
    print(table_header(), flush=True)
    reports = []
    for run in runs if options.explain else execute(runs, options.jobs, busy=options.busy):
        reports.append(Report(run))
        print(reports[-1].table_row(), flush=True)
    if options.explain:
        print(*(line for report in reports for line in report.explain()), sep="\n")
    # Redis Cluster does not make these promises.
    return int(not all(report.is_complete if options.redis else report.has_passed for report in reports))


if __name__ == "__main__":
    sys.exit(main())
