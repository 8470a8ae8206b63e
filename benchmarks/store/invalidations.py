"""What a write costs on a node with invalidated prefixes in force, beside one without.

python -m benchmarks invalidations [--prefixes 100] [--rounds 200]
"""

from __future__ import annotations

import argparse
import time
from statistics import median

from benchmarks.harness import servers
from cacheservice import SyncClient

ENTRIES = {f"user:{number}": bytes(100) for number in range(1_000)}


def microseconds_a_write(cache: SyncClient) -> float:
    began = time.perf_counter()
    cache.set_many(ENTRIES)
    return (time.perf_counter() - began) * 1e6 / len(ENTRIES)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--prefixes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=200)
    options = parser.parse_args()
    with (
        servers.cacheservice() as first,
        servers.cacheservice() as second,
        SyncClient(first) as plain,
        SyncClient(second) as swept,
    ):
        for number in range(options.prefixes):
            swept.invalidate_prefix(f"tenant:{number}:")
        rounds = [(microseconds_a_write(plain), microseconds_a_write(swept)) for _ in range(options.rounds)]
    without, with_them = map(median, zip(*rounds, strict=True))
    print(
        f"{without:.1f} us a write, {with_them:.1f} after the invalidations: {with_them / without:.2f} times"
    )


if __name__ == "__main__":
    main()
