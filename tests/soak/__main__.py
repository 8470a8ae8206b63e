"""Repeats an operator's week, and prints what the applications' users saw. Exits with 1 after any fault."""

import argparse
import os
import shutil
import sys
import time
from contextlib import ExitStack

from tests.documents import ROOT
from tests.soak.week import MIN_WEEKS_FOR_TREND, Soak, growth

FOLDER = ROOT / "build/soak"


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument("--seconds", type=float, default=3_600, help="for how long new weeks begin")
    parser.add_argument("--minutes", type=lambda text: 60 * float(text), dest="seconds", help="the same")
    parser.add_argument("--patient", action="store_true", help="use long timeouts, for a busy machine")
    options = parser.parse_args()
    end = time.monotonic() + options.seconds
    if os.geteuid():
        parser.error("network namespaces need root")
    shutil.rmtree(FOLDER, ignore_errors=True)
    FOLDER.mkdir(parents=True)
    print(f"The logs are in {FOLDER}.", flush=True)
    with ExitStack() as stack:
        soak = Soak(stack, FOLDER, lambda name: str(ROOT / ".tools" / name), is_patient=options.patient)
        try:
            while not soak.weeks or time.monotonic() < end:
                soak.run_week()
        except (AssertionError, TimeoutError) as error:
            soak.complain(f"cannot go on: {error}")
        soak.conclude()
    print(f"\nweeks: {soak.weeks}", *(f"{what}: {n}" for what, n in sorted(soak.counts.items())), sep="\n")
    for name, sizes in soak.memory.items():
        trend = f"{growth(sizes):+.1%}" if len(sizes) >= MIN_WEEKS_FOR_TREND else "too few weeks for a trend"
        print(f"memory of {name}: {sizes[0]:.1f} MiB at first, {sizes[-1]:.1f} MiB at last ({trend})")
    print(f"faults: {len(soak.faults)}", *soak.faults, sep="\n")
    return int(bool(soak.faults))


if __name__ == "__main__":
    sys.exit(main())
