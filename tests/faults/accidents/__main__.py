"""Lets accidents hit real nodes, and prints a Markdown table. Exits with 1 if a bound is missed."""

import argparse
import itertools
import os
import sys
from dataclasses import replace
from pathlib import Path

from tests.faults.accidents.catalog import ACCIDENTS, Accident
from tests.faults.accidents.outcome import REFUSAL_TITLES, TITLES, Outcome
from tests.faults.accidents.run import AccidentRun
from tests.faults.jobs import execute
from tests.faults.report import header, row


def parse_arguments() -> tuple[argparse.Namespace, list[AccidentRun]]:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.accidents", description=__doc__)
    parser.add_argument(
        "accidents", nargs="*", help=f"NAME or NAME-disks; by default all: {' '.join(ACCIDENTS)}"
    )
    parser.add_argument("--jobs", type=int, default=2, help="number of accidents that run side by side")
    parser.add_argument("--output", type=Path, default=Path("build/accidents"), help="for histories and logs")
    parser.add_argument("--explain", action="store_true", help="print earlier runs second by second")
    parser.add_argument("--redis", choices=("beside", "only"), help="measure Redis Cluster")
    arguments = parser.parse_args()
    runs = [AccidentRun(name, arguments.output, disks) for name in ACCIDENTS for disks in (False, True)]
    known = {run.label: run for run in runs}
    if not set(arguments.accidents) <= set(known):
        parser.error(f"accidents must be among: {' '.join(known)}")
    if not arguments.explain and os.geteuid():
        parser.error("network namespaces need root")
    return arguments, [known[label] for label in dict.fromkeys(arguments.accidents or known)]


def bounds(accident: Accident) -> str:
    parts = [f"{accident.max_seconds} s"]
    if accident.min_kept_percent:
        parts.append(f"{accident.min_kept_percent} %")
    if accident.max_failed_probes is not None:
        parts.append(f"{accident.max_failed_probes} failed")
    return ", ".join(parts)


def table_row(outcomes: dict[AccidentRun, Outcome], systems: list[bool]) -> str:
    """Returns the row of one accident. `systems` says for each group of columns whether it is Redis's."""
    run = next(iter(outcomes))
    cells: list[str] = []
    for redis in systems:
        outcome = outcomes.get(replace(run, redis=redis))
        cells += outcome.cells() if outcome else [""] * len(TITLES)
        if not redis:
            cells += outcome.refusal_cells() if outcome else [""] * len(REFUSAL_TITLES)
            cells.append(", ".join(f"**{miss}**" for miss in outcome.misses()) or "met" if outcome else "")
    return row(run.accident.title, "yes" if run.has_disks else "no", bounds(run.accident), *cells)


def main() -> int:
    options, chosen = parse_arguments()
    systems = {None: [False], "beside": [False, True], "only": [True]}[options.redis]
    # Redis Cluster has no regions.
    runs = [replace(run, redis=redis) for run in chosen for redis in systems]
    runs = [run for run in runs if not run.redis or len(run.accident.regions) == 1]
    if options.explain:
        runs = [run for run in runs if run.folder.exists()]
    if not runs:
        sys.exit("there are no such runs")
    titles = {False: [*TITLES, *REFUSAL_TITLES, "result"], True: [f"Redis Cluster: {TITLES[0]}", *TITLES[1:]]}
    print(header("accident", "disks", "bounds", *(title for redis in systems for title in titles[redis])))
    outcomes: dict[AccidentRun, Outcome] = {}
    ended = iter(runs) if options.explain else execute(runs, options.jobs)
    for _, group in itertools.groupby(runs, lambda run: run.label):
        of_row = {run: Outcome(next(ended)) for run in group}
        print(table_row(of_row, systems), flush=True)
        outcomes |= of_row
    # The bounds do not apply to Redis Cluster.
    failed = [
        run for run, each in outcomes.items() if (not each.is_complete if run.redis else any(each.misses()))
    ]
    for run in outcomes if options.explain else failed:
        print(*outcomes[run].explain(), sep="\n")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
