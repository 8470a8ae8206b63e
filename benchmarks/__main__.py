"""Runs a benchmark by its name: `python -m benchmarks NAME [ARGUMENTS]`. Without a name, lists them."""

from __future__ import annotations

import ast
import os
import sys
from pathlib import Path

BENCHMARKS = {
    "store": "all_figures churn compression compression_hits hit_ratio memory miss_causes plot policies"
    " speed",
    "client": "adapters builds frameworks go grpc_responses near_cache operations peers reconnects"
    " redis_protocol scripts spring stubs typescript",
    "cluster": "abuse capacity density failover fleet follow follow_backfill follow_migrations"
    " follow_race full_pods idle job_queues leaderboard leaderboard_faults"
    " membership moving production proxies regions sql strict tail transports",
    "persistence": "imports snapshots",
    "demos": "django_stampede feed feed_cluster flush fresh fresh_race loading restart staleness storms",
}
"""By folder. The other modules in these folders, and those in `harness`, are their parts."""
MODULES = {
    name: f"benchmarks.{folder}.{name}" for folder, names in BENCHMARKS.items() for name in names.split()
}
# These two measure with the tests' simulators of pods and of gossip, so they live beside them.
MODULES |= {"full_pods": "tests.e2e.measure_full_pods", "membership": "tests.simulation.measure_membership"}


def summary(name: str) -> str:
    """Returns the first sentence of the benchmark's docstring, without importing its dependencies."""
    source = Path(__file__).parents[1].joinpath(MODULES[name].replace(".", "/") + ".py").read_text()
    paragraph = (ast.get_docstring(ast.parse(source)) or "").partition("\n\n")[0]
    return " ".join(paragraph.split()).partition(": `python")[0].rstrip(".:")


def main() -> None:
    name, *arguments = sys.argv[1:] or [""]
    if name in MODULES:
        os.execv(sys.executable, [sys.executable, "-m", MODULES[name], *arguments])
    for folder, names in BENCHMARKS.items():
        print(f"{folder}/")
        for each in names.split():
            print(f"  {each:20}{summary(each)}")
    sys.exit(f"there is no benchmark {name!r}" if name else 0)


if __name__ == "__main__":
    main()
