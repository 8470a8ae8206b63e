"""What near caches save readers and cost writers, beside Valkey and Redis.

reads    Four Python processes each read 500 cached rows a second, while rows change. We have three nodes and
         two copies, without and with `near_cache = true`; each peer has a replica that it does not wait for.
         "Redis tracking" is redis-py's client-side cache, which needs a redis-server of 7.4 or later.
holders  A hundred processes read one key, which changes five times a second. It times these writes and those
         of another namespace, also during a roll.
hits     One caller reads popular keys from Go and from Node.js. The benchmarks `spring` and `grpc_responses`
         then run their rows with a near cache.
"""

import argparse
import subprocess
import sys

from benchmarks.client.near import hits, holders, reads
from benchmarks.harness.unavailable import BenchmarkImpossible

PARTS = ("reads", "holders", "hits")
HITS = ("spring", "grpc_responses")
"""The benchmarks that have rows with a near cache."""


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--workloads", nargs="+", choices=reads.WORKLOADS, default=list(reads.WORKLOADS))
    parser.add_argument("--sides", nargs="+", choices=reads.SIDES, default=reads.SIDES)
    parser.add_argument("--size", type=int, default=270, help="of a row, in bytes")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--seconds", type=int, default=10, help="of a round of reads; holders take six times that"
    )
    parser.add_argument("--holders", type=int, default=100)
    options = parser.parse_args()
    for workload in options.workloads if "reads" in options.parts else ():
        reads.run(workload, options.sides, options.rounds, options.seconds, options.size)
    if "holders" in options.parts:
        holders.run(options.holders, 6 * options.seconds)
    if "hits" in options.parts:
        hits.from_go()
        hits.from_node()
        for benchmark in HITS:
            subprocess.run([sys.executable, "-m", "benchmarks", benchmark, "--only", "near"], check=True)


if __name__ == "__main__":
    try:
        main()
    except BenchmarkImpossible as error:
        sys.exit(f"cannot measure: {error}")
