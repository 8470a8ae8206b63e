"""Rows per CPU second of the nodes for Export and for Scan, with values of 200 bytes.

python -m benchmarks export [--entries 1000000] [--nodes 3]
"""

from __future__ import annotations

import argparse
from collections.abc import Callable

from cacheservice import SyncClient
from cacheservice.testing import ProcessCluster

AT_A_TIME = 2_000


def rate(cluster: ProcessCluster, entries: int, read: Callable[[], int]) -> float:
    before = sum(node.cpu_seconds for node in cluster.running)
    rows = read()
    assert rows == entries, f"read {rows:,} of {entries:,} entries"
    return rows / (sum(node.cpu_seconds for node in cluster.running) - before)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--nodes", type=int, default=3)
    options = parser.parse_args()
    entries = options.entries
    with (
        ProcessCluster(options.nodes, max_memory="1GiB") as cluster,
        SyncClient(cluster.addresses, timeout=60) as cache,
    ):
        for start in range(0, entries, AT_A_TIME):
            numbers = range(start, min(entries, start + AT_A_TIME))
            cache.set_many({f"row:{number}": b"%0200d" % number for number in numbers})
        export = rate(cluster, entries, lambda: sum(batch.rows for batch in cache.export("row:")))
        scan = rate(cluster, entries, lambda: sum(1 for _ in cache.scan("row:", values=True)))
    print(f"rows per CPU second: Export {export:,.0f}, Scan {scan:,.0f}, ratio {export / scan:.1f}")


if __name__ == "__main__":
    main()
