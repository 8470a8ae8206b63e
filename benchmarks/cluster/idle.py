"""What twelve idle nodes cost, beside another build and Valkey Cluster.

    python -m benchmarks idle [OTHER/build/compiled] [--nodes 12] [--seconds 90]

All systems run at the same time, with TLS, rights and metrics, and hold a few entries. Valkey has as many
primaries as we have nodes, and a replica for each. Needs Linux.

Our nodes renew their connections for gossip every 60 to 100 seconds, so a shorter time favours some build.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.harness.go import ROOT
from benchmarks.harness.production import Ours, Setting, System, Valkey, make_credentials, measure_idle
from benchmarks.harness.turns import print_header, print_row

PORT = 19_000
SETTLE_SECONDS = 10


def wakeups(system: System) -> int:
    """Returns how often the servers' main threads have gone to sleep."""
    statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in system.pids)
    return sum(map(int, re.findall(r"\nvoluntary_ctxt_switches:\s+(\d+)", statuses)))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("other", type=Path, nargs="?", help="the compiled build to compare with")
    parser.add_argument("--nodes", type=int, default=12)
    parser.add_argument("--seconds", type=float, default=90)
    options = parser.parse_args()
    setting = Setting(nodes=options.nodes, tls=True, rules=True, metrics=True)
    builds = {"this build": ROOT, "the other build": options.other}
    with TemporaryDirectory() as name, ExitStack() as stack:
        make_credentials(folder := Path(name))
        systems: dict[str, System] = {}
        for side, build in builds.items():
            if build is not None:
                ours = systems[side] = Ours(setting, folder, PORT + 200 * len(systems))
                ours.program = ("env", f"PYTHONPATH={build.resolve()}", sys.executable, "-m", "cacheservice")
        systems["Valkey"] = Valkey(setting, folder, PORT + 400)
        for system in systems.values():
            stack.enter_context(system).start()
            system.wait()
            system.fill()
        time.sleep(SETTLE_SECONDS)
        began, before = time.monotonic(), {side: wakeups(each) for side, each in systems.items()}
        measure_idle(list(systems.values()), options.seconds)
        columns = "percent of a core", "this build's ratio to it", "wake-ups a second of each process"
        print_header(f"{options.nodes} idle nodes", "system", *columns)
        for side, system in systems.items():
            ratio = systems["this build"].idle_cores / system.idle_cores
            rate = (wakeups(system) - before[side]) / len(system.pids) / (time.monotonic() - began)
            print_row(side, f"{100 * system.idle_cores:.1f}", f"{ratio:.2f}", f"{rate:.0f}")


if __name__ == "__main__":
    main()
