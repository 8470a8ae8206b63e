"""What the removal of tenants costs the other callers of three full nodes with TLS and rights.

    python -m benchmarks tenants [--tenants 10000] [--entries 1000000] [--per-minute 1000] [--room 2]

One thread writes and reads a tenant's entries at a steady rate. In every second round, eight other threads
remove tenants, and check the counts. Their entries are written again between the rounds.
"""

import argparse
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import batched
from pathlib import Path
from statistics import median, quantiles

from benchmarks.harness.production import Ours, Setting, make_credentials, wait_until
from cacheservice import SyncClient
from cacheservice.client.keys.tenants import Scope

CALLS_PER_SECOND = 500
IDLE_CORES = 0.15
NODE_BYTES_PER_ENTRY = 150
"""A little less than a node needs for each of the cluster's entries, so that it is full."""
VALUE = bytes(100)


def keys_of(tenant: int, count: int) -> list[str]:
    scope = Scope(f"shop{tenant}")
    return [scope.key(f"product:{number}") for number in range(count)]


def store(cache: SyncClient, tenants: range, each: int) -> None:
    for some in batched((key for tenant in tenants for key in keys_of(tenant, each)), 1_000, strict=False):
        cache.set_many(dict.fromkeys(some, VALUE))


def paced(call: Callable[[int], object], numbers: range, per_second: float) -> list[float]:
    """Makes call number n at n / per_second, or as soon as possible. Returns the milliseconds of each."""
    began, times = time.monotonic(), []
    for number in numbers:
        time.sleep(max(0, began + number / per_second - time.monotonic()))
        sent = time.monotonic()
        call(number)
        times.append(1_000 * (time.monotonic() - sent))
    return times


def is_idle(nodes: Ours) -> bool:
    """Whether the nodes have finished the eviction and compaction that follow a fill."""
    before = sum(nodes.cpu_seconds())
    time.sleep(1)
    return sum(nodes.cpu_seconds()) - before < IDLE_CORES


def one_round(nodes: Ours, options: argparse.Namespace, removed: range) -> dict[str, float]:
    each, keys = options.entries // options.tenants, keys_of(-1, 100)
    with (
        SyncClient(nodes.targets, **nodes.options) as cache,
        SyncClient(nodes.targets, tls=nodes.options["tls"]) as remover,
        ThreadPoolExecutor(8) as pool,
    ):

        def remove(number: int) -> None:
            counts[number] -= remover.invalidate_tenant(f"shop{removed[number]}").removed

        def use(number: int) -> object:
            return (
                cache.get(keys[number // 2 % 100])
                if number % 2
                else cache.set(keys[number // 2 % 100], VALUE)
            )

        store(cache, removed, each)
        wait_until(lambda: is_idle(nodes), "the nodes stay busy", 60)
        counts = [len(cache.get_many(keys_of(tenant, each))) for tenant in removed]  # Some are evicted.
        began, cpu, rate = time.monotonic(), sum(nodes.cpu_seconds()), options.per_minute / 60
        removers = [pool.submit(paced, remove, range(first, len(removed), 8), rate) for first in range(8)]
        times = paced(use, range(options.seconds * CALLS_PER_SECOND), CALLS_PER_SECOND)
        removals = [ms for future in removers for ms in future.result()] or [0.0, 0.0]
        cores = (sum(nodes.cpu_seconds()) - cpu) / (time.monotonic() - began)
        store(cache, removed, each)
    return {
        "nodes' CPU, % of a core": 100 * cores,
        "write p50, ms": median(times[::2]),
        "write p99, ms": quantiles(times[::2], n=100)[98],
        "read p99, ms": quantiles(times[1::2], n=100)[98],
        "removal p50, ms": median(removals),
        "removal p99, ms": quantiles(removals, n=100)[98],
        "inexact counts": sum(map(bool, counts)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    defaults = {"tenants": 10_000, "entries": 1_000_000, "per-minute": 1_000, "seconds": 12, "rounds": 3}
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument(
        "--room", type=int, default=1, help="multiplies the memory, so that nothing is evicted"
    )
    options = parser.parse_args()
    per_round = options.per_minute * options.seconds // 60
    with (
        tempfile.TemporaryDirectory() as name,
        Ours(Setting(nodes=3, tls=True, rules=True), Path(name), 24_600) as nodes,
    ):
        make_credentials(nodes.folder)
        access = nodes.folder / "access.toml"
        access.write_text(access.read_text().replace("invalidate = [", 'invalidate = ["", '))
        nodes.start("--max-memory", str(options.room * options.entries * NODE_BYTES_PER_ENTRY))
        nodes.wait()
        with SyncClient(nodes.targets, **nodes.options) as cache:
            each, written = options.entries // options.tenants, range(options.tenants * 5 // 4)
            store(cache, written, each)
            held = 50 * sum(len(cache.get_many(keys_of(tenant, each))) for tenant in written[::50])
        print(f"about {held:,} of {len(written) * each:,} entries fit; without and with removals:")
        quiet, busy = [], []
        for first in range(0, options.rounds * per_round, per_round):
            quiet.append(one_round(nodes, options, range(0)))
            busy.append(one_round(nodes, options, range(first, first + per_round)))
        for row in quiet[0]:
            print(
                f"{row:26}"
                + "".join(f"{median(each[row] for each in rounds):8.2f}" for rounds in (quiet, busy))
            )


if __name__ == "__main__":
    main()
