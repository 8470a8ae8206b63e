"""The Go client beside rueidis, the Redis client that pipelines concurrent calls by itself.

    python -m benchmarks go [--build BUILD] [--rounds 7] [--seconds 0.5]

Go must be on the PATH. Goroutines read values of 100 bytes from one node or one Redis, each call with a
deadline. Neither client has a cache of its own. The two take turns; printed are the medians of the rounds.
"""

from __future__ import annotations

import argparse
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.client.stubs import compare, go_redis, measure, nodes, show
from benchmarks.harness.go import ROOT, build_loader

GOALS = {128: 1.5, 16: 1.0, 1: 0.7}
"""By the number of callers, the least ratio of the client's rate to that of rueidis."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--build", type=Path, default=ROOT, help="the compiled build that the node runs")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--seconds", type=float, default=0.5)
    options = parser.parse_args()
    with TemporaryDirectory() as folder, nodes(options.build.resolve()) as node, go_redis() as redis:
        program = build_loader(Path(folder))
        targets = {"cacheservice": replace(node, kind="client"), "rueidis": replace(redis, kind="rueidis")}
        for callers, goal in GOALS.items():
            seen = measure(program, targets, callers, options.rounds, options.seconds)
            show(f"{callers} callers", seen)
            compare(
                "rate beside rueidis", seen["cacheservice"].rate / seen["rueidis"].rate, goal, is_least=True
            )


if __name__ == "__main__":
    main()
