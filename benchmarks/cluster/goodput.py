"""What a node serves in time under ten times its peak, beside one that has just its peak in the same seconds.

    python -m benchmarks goodput [--seconds 30] [--factor 10]

Both nodes share one core, so both notice the same when the speed of the machine changes. On a shared machine
it does, by half within seconds; `benchmarks.cluster.abuse` measures the peak before and after, and cannot
tell that from the effect of overload. The flood follows what the other node serves. If the flooded one gets
more than half of the core, what it serves is reduced accordingly. Linux only.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections import Counter
from functools import partial
from pathlib import Path

from benchmarks.cluster.abuse import OF_CALLERS, Served, serving
from benchmarks.cluster.overload import BATCHES, LEAST_SERVED, SINGLE, Write, connected, flood, peak
from benchmarks.harness.servers import cpu_seconds


async def measure(write: Write, flooded: Served, other: Served, options: argparse.Namespace) -> None:
    senders, steady = await connected(flooded.address, write), await connected(other.address, write)
    times = [partial(cpu_seconds, [node.process.pid]) for node in (flooded, other)]
    before = [seconds() for seconds in times]

    def due(_seconds: float) -> int:
        return int(options.factor * sum(sender.seen["served"] for sender in steady))

    began = time.monotonic()
    seen: Counter[str]
    seen, most = await asyncio.gather(flood(senders, due, options.seconds), peak(steady, options.seconds))
    lasted = time.monotonic() - began
    own, others = (seconds() - earlier for seconds, earlier in zip(times, before, strict=True))
    for sender in senders + steady:
        sender.close()
    served = 100 * seen["served"] / lasted / most * min(1.0, others / own)
    print(f"{write.path.rpartition('/')[2]}: peak {most:,.0f} a second, with {others / lasted:.2f} of a core")
    rates = ", ".join(f"{what} {count / lasted:,.0f}" for what, count in seen.items())
    print(f"  flooded, with {own / lasted:.2f} of it: {rates}")
    verdict = "PASS" if served >= LEAST_SERVED else "FAIL"
    print(f"  {verdict}: {served:.0f} % of the peak served in time (goal: {LEAST_SERVED})", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=30.0)
    parser.add_argument("--factor", type=float, default=10.0)
    parser.set_defaults(source=str(Path.cwd()), max_memory="256MiB")
    options = parser.parse_args()
    os.sched_setaffinity(0, OF_CALLERS)
    for write in (BATCHES, SINGLE):
        with serving(options, 1) as [flooded], serving(options, 1) as [other]:
            for node in (flooded, other):
                os.sched_setaffinity(node.process.pid, [min(os.sched_getaffinity(node.process.pid))])
            asyncio.run(measure(write, flooded, other, options))


if __name__ == "__main__":
    main()
