"""How long `cacheservice import` takes to bring entries of 100 bytes from a server into one node.

    python -m benchmarks.imports [--entries 1000000] [--only redis]

Needs redis-server and memcached. Afterwards every value is compared. With two cores, that takes four minutes.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from time import perf_counter

from pymemcache import Client as Memcached
from redis import Redis

from benchmarks import peer_servers
from benchmarks.peer_clients import key_of
from cacheservice import SyncClient
from cacheservice.address import split_address

AT_A_TIME = 1_000
GOAL_SECONDS = 120
"""For a million entries."""


def batches(entries: int) -> Iterator[dict[str, bytes]]:
    for start in range(0, entries, AT_A_TIME):
        numbers = range(start, min(entries, start + AT_A_TIME))
        yield {key_of(number): b"%0100d" % number for number in numbers}


def fill_redis(address: str, entries: int) -> None:
    with Redis(*split_address(address)) as client:
        for batch in batches(entries):
            client.mset(batch)


def fill_memcached(address: str, entries: int) -> None:
    with closing(Memcached(split_address(address), default_noreply=False)) as client:
        for batch in batches(entries):
            client.set_many(batch)


FILL: dict[str, Callable[[str, int], None]] = {"redis": fill_redis, "memcached": fill_memcached}


def measure(name: str, entries: int) -> None:
    with getattr(peer_servers, name)() as source, peer_servers.cacheservice(max_memory="4GiB") as [node]:
        FILL[name](source, entries)
        command = (sys.executable, "-m", "cacheservice", "import", f"{name}://{source}", "--target", node)
        began = perf_counter()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        seconds = perf_counter() - began
        with SyncClient(node) as cache:
            is_equal = all(cache.get_many(list(batch)) == batch for batch in batches(entries))
    verdict = "PASS" if is_equal and seconds <= GOAL_SECONDS * max(1, entries / 1e6) else "FAIL"
    print(f"{verdict}  {name}: {entries:,} entries in {seconds:.0f} s; all equal: {is_equal}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--only", choices=FILL)
    options = parser.parse_args()
    for name in [options.only] if options.only else FILL:
        measure(name, options.entries)


if __name__ == "__main__":
    main()
