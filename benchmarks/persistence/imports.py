"""How long `cacheservice import` takes to bring entries of 100 bytes from a server or a file into one node.

    python -m benchmarks imports [--entries 1000000] [--only redis]

Needs redis-server and valkey-server; what is not installed is skipped. Three of four entries have
a time to live. Afterwards their number is compared, and every value and time to live.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter, time

from redis import Redis

from benchmarks.harness import servers
from benchmarks.harness.load_client import key_of
from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice import SyncClient
from cacheservice.util.address import split_address

AT_A_TIME = 1_000
GOAL_SECONDS = 120
"""For a million entries."""
TOLERANCE_SECONDS = 5
"""A page of a scan is on its way for a while."""
FIRST_EXPIRY = int(time()) + 86_400


def value_of(number: int) -> bytes:
    return b"%0100d" % number


def expiry_of(number: int) -> int:
    """Returns when the entry expires, in seconds since 1970; 0 for never."""
    return FIRST_EXPIRY + 60 * (number % 97) if number % 4 else 0


def batches(entries: int) -> Iterator[range]:
    for start in range(0, entries, AT_A_TIME):
        yield range(start, min(entries, start + AT_A_TIME))


def fill_redis(client: Redis, entries: int) -> None:
    for numbers in batches(entries):
        pipeline = client.pipeline(transaction=False)
        for number in numbers:
            pipeline.set(key_of(number), value_of(number), exat=expiry_of(number) or None)
        pipeline.execute()


@contextmanager
def redis_server(name: str, entries: int) -> Iterator[str]:
    with servers.redis(name=name) as address:
        with Redis(*split_address(address)) as client:
            fill_redis(client, entries)
        yield f"redis://{address}"


@contextmanager
def rdb_file(entries: int) -> Iterator[str]:
    with TemporaryDirectory() as folder:
        with (
            servers.redis(options=("--dir", folder)) as address,
            Redis(*split_address(address), socket_timeout=GOAL_SECONDS) as client,
        ):
            fill_redis(client, entries)
            client.save()
        yield str(Path(folder, "dump.rdb"))


SOURCES: dict[str, Callable[[int], AbstractContextManager[str]]] = {
    "redis": partial(redis_server, "redis-server"),
    "valkey": partial(redis_server, "valkey-server"),
    "rdb": rdb_file,
}
"""Each makes a source with so many entries, and yields its name for `import`."""


def differences(node: str, entries: int) -> dict[str, int]:
    """Returns the number of entries in the node that are not as in the source, by what differs."""
    numbers = {key_of(number): number for number in range(entries)}
    wrong = dict.fromkeys(("values", "times to live", "keys"), 0)
    with SyncClient(node) as cache:
        for entry in cache.scan(values=True):
            number = numbers.pop(entry.key, None)
            if number is None:
                wrong["keys"] += 1
                continue
            expiry = time() + entry.ttl if entry.ttl else 0
            wrong["values"] += entry.value != value_of(number)
            wrong["times to live"] += abs(expiry - expiry_of(number)) > TOLERANCE_SECONDS
    wrong["keys"] += len(numbers)
    return wrong


def measure(name: str, entries: int) -> None:
    with SOURCES[name](entries) as source, servers.cacheservice(max_memory="4GiB") as [node]:
        command = (sys.executable, "-m", "cacheservice", "import", source, "--target", node)
        began = perf_counter()
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        seconds = perf_counter() - began
        wrong = differences(node, entries)
    verdict = (
        "PASS" if not any(wrong.values()) and seconds <= GOAL_SECONDS * max(1, entries / 1e6) else "FAIL"
    )
    shown = ", ".join(f"{count:,} {what}" for what, count in wrong.items())
    print(f"{verdict}  {name}: {entries:,} entries in {seconds:.0f} s; different: {shown}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--only", choices=SOURCES)
    options = parser.parse_args()
    for name in [options.only] if options.only else SOURCES:
        try:
            measure(name, options.entries)
        except BenchmarkImpossible as error:
            print(f"SKIP  {name}: {error}", flush=True)


if __name__ == "__main__":
    main()
