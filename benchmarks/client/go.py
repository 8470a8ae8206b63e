"""The Go client beside rueidis, the Redis client that pipelines concurrent calls by itself.

    python -m benchmarks go [--build BUILD] [--rounds 7] [--seconds 0.5] [--only remote|near]

Go must be on the PATH. The two clients take turns; printed are the medians of the rounds.

- remote: Goroutines read values of 100 bytes from one node or one Redis, each call with a deadline. Neither
  client has a cache of its own.
- near: One goroutine reads 500 keys of a namespace with near_cache = true, and the same with DoCache from
  Valkey. Our client gives each caller bytes of its own, and rueidis gives all callers the same.
"""

from __future__ import annotations

import argparse
import json
import subprocess
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.client.stubs import compare, go_redis, measure, nodes, show
from benchmarks.harness import servers
from benchmarks.harness.go import ROOT, build_loader
from benchmarks.harness.turns import print_header, print_row
from cacheservice.testing import ProcessCluster

GOALS = {128: 1.5, 16: 1.0, 1: 0.7}
"""By the number of callers, the least ratio of the client's rate to that of rueidis."""
NEAR_GOAL = 1.0
"""The highest ratio of the time of a local hit to that of rueidis."""


def remote_reads(options: argparse.Namespace) -> None:
    with TemporaryDirectory() as folder, nodes(options.build.resolve()) as node, go_redis() as redis:
        program = build_loader(Path(folder))
        targets = {"cacheservice": replace(node, kind="client"), "rueidis": replace(redis, kind="rueidis")}
        for callers, goal in GOALS.items():
            seen = measure(program, targets, callers, options.rounds, options.seconds)
            show(f"{callers} callers", seen)
            compare(
                "rate beside rueidis", seen["cacheservice"].rate / seen["rueidis"].rate, goal, is_least=True
            )


def local_hits(options: argparse.Namespace) -> None:
    with (
        TemporaryDirectory() as folder,
        ProcessCluster(1, source=options.build, namespaces={"hot": {"near_cache": True}}) as cluster,
        servers.redis(name="valkey-server") as valkey,
    ):
        program = build_loader(Path(folder), "./hits")
        command = [program, *cluster.addresses, valkey, str(options.rounds), str(options.seconds)]
        rows = map(json.loads, subprocess.check_output(command).splitlines())
    columns = "read", "bytes", "near cache, ns", "DoCache, ns", "ratio", "goal"
    print_header("A local hit, beside rueidis on Valkey", *columns)
    for row in rows:
        figures = (f"{row[name]:,.0f}" for name in ("bytes", "ours_ns", "theirs_ns"))
        print_row(row["read"], *figures, f"{row['ratio']:.2f}", f"at most {NEAR_GOAL}")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--build", type=Path, default=ROOT, help="the compiled build that the node runs")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.5)
    parser.add_argument("--only", choices=("remote", "near"))
    options = parser.parse_args()
    if options.only != "near":
        remote_reads(options)
    if options.only != "remote":
        local_hits(options)


if __name__ == "__main__":
    main()
