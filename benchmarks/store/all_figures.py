"""The store beside its peers, all figures in one run: `python -m benchmarks all_figures [part...]`.

Needs a redis-server on the PATH and the packages of the group `benchmark`. The parts: speed, memory, hits
(half an hour), stalls. Nothing else should run on the machine meanwhile.
"""

from __future__ import annotations

import sys

from benchmarks.store import hit_ratio
from benchmarks.store import memory as store_memory
from benchmarks.store import speed as store_speed
from benchmarks.store import stalls as store_stalls

PARTS = {
    "speed": store_speed.main,
    "memory": store_memory.main,
    "hits": hit_ratio.main,
    "stalls": store_stalls.main,
}


def main() -> None:
    chosen = sys.argv[1:] or list(PARTS)
    unknown = sorted(set(chosen) - set(PARTS))
    if unknown:
        sys.exit(f"no such part: {', '.join(unknown)}; there are {', '.join(PARTS)}")
    sys.argv[1:] = []
    for name in chosen:
        print(f"== {name}", flush=True)
        PARTS[name]()
        print(flush=True)


if __name__ == "__main__":
    main()
