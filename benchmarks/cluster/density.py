"""How many distinct entries a GiB of the pods' memory limits holds, beside another build and Valkey.

    python -m benchmarks density [OTHER/build/compiled] [--sides this other valkey] [--rows 100 2000 json]
        [--roll this] [--set memory=512Mi] [--set-other maxMemory=128Mi]

Three nodes with TLS get the production values of their build's chart, each in a control group with the pod's
limit, and are written to until all evict.
Their session and job databases stay empty. A sample of the written keys then tells how many can be read.
The sides in `--roll` are restarted one node after the other, and counted again.

Valkey is one server whose maxmemory is 75 % of this build's pod. It counts as two pods, since a replica would
hold the same entries. A row is a size of random values, or "json": records of cities, which our nodes
compress. All entries have a time to live. It fails if a node has exceeded its pod's limit.
"""

import argparse
import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks.cluster.moving_servers import TTL_SECONDS, OurMover
from benchmarks.harness import records
from benchmarks.harness.pods import Pod, peak_bytes, production_pod
from benchmarks.harness.production import Setting, Valkey, make_credentials
from benchmarks.harness.steady_load import print_table
from cacheservice import SyncClient

PORT = 18_400
SIDES = ("this", "other", "valkey")
SAMPLE = 50_000
ROUNDS = 20
"""Writes go on in rounds of about one part in so many of a pod's limit."""
VALKEY_SHARE = 0.75


class Values:
    def __init__(self, row: str) -> None:
        self.is_json = row == "json"
        # So many that no block of a snapshot has the same one twice.
        self._all = (
            records.values("cities", "json")
            if self.is_json
            else [os.urandom(int(row)) for _ in range(100_003)]
        )
        self.mean_bytes = sum(map(len, self._all)) // len(self._all)

    def items(self, numbers: range) -> dict[str, bytes]:
        values, count = self._all, len(self._all)
        return {f"product:{n}": values[n % count] for n in numbers}

    def fill(self, pod: Pod, store: Callable[[range], None], is_full: Callable[[], object]) -> int:
        """Writes until one round after the servers are full. Returns the number of keys."""
        written, step, was_full = 0, pod.limit // ROUNDS // (self.mean_bytes + 100), False
        while not was_full:
            was_full = bool(is_full())
            store(range(written, written + step))
            written += step
        return written


class Outcome(NamedTuple):
    limit: int
    pods: int
    entries: int
    peak: int
    after_roll: int | None = None

    @property
    def per_gib(self) -> float:
        return self.entries * 2**30 / (self.pods * self.limit)


class Pods(OurMover):
    def __init__(self, folder: Path, build: Path, pod: Pod, values: Values) -> None:
        arguments = argparse.Namespace(value_bytes=values.mean_bytes, loaded=False, full=True, entries=0)
        super().__init__(arguments, folder, PORT, build)
        self.pod, self.values = pod, values
        self.peak = 0

    def start_server(self, number: int) -> None:
        command = [*self.command(number), "--data-dir", f"data{number}"]
        at = command.index("--max-memory")
        command[at : at + 2] = ["--compression", "dictionary" if self.values.is_json else "off"]
        variables = self.pod.variables | {"PYTHONHASHSEED": str(len(self.pids) + 1)}
        container = self.enter_context(self.pod.container())
        self.add(number, self.spawn([*container, "env", *map("=".join, variables.items()), *command]))

    def store_all(self, numbers: range) -> None:
        """A write that times out on a busy machine only makes room for a later one."""
        self.for_batches(
            numbers,
            lambda cache, part: len(
                cache.set_many(self.values.items(part), ttl=TTL_SECONDS, return_errors=True)
            ),
        )

    def distinct(self, written: int) -> int:
        def count(cache: SyncClient, part: range) -> int:
            return len(cache.get_many([f"product:{sample[n]}" for n in part]))

        sample = Random(len(self.pids)).sample(range(written), min(SAMPLE, written))
        return written * sum(self.for_batches(range(len(sample)), count)) // len(sample)

    def roll(self) -> None:
        for number, process in list(self.running.items()):
            self.wait_for_handoff()  # After the writes, a node may still be catching up.
            with ThreadPoolExecutor(1) as pool:
                stopping = pool.submit(self.stop, number)
                while not stopping.done():
                    self.peak = max(self.peak, peak_bytes(process.pid))
                    time.sleep(0.2)
                stopping.result()
            self.start_server(number)
            self.wait_for_handoff()
        self.settle()

    def measure(self, rolls: bool) -> Outcome:
        self.start_filled()
        written = self.values.fill(
            self.pod, self.store_all, lambda: all(self.stats(n).evictions for n in self.running)
        )
        entries, after = self.distinct(written), None
        if rolls:
            self.roll()
            after = self.distinct(written)
        peak = max(self.peak, *(peak_bytes(each.pid) for each in self.running.values()))
        return Outcome(self.pod.limit, len(self.running), entries, peak, after)


def store_in_valkey(valkey: Valkey, values: Values, numbers: range) -> None:
    """Without replies, which redis-py would take longer to read than Valkey takes for the writes."""
    pool = valkey.servers[0].connection_pool
    connection = pool.get_connection()
    command, ttl = b"*4\r\n$5\r\nSETEX\r\n" + 3 * b"$%d\r\n%b\r\n", b"%d" % TTL_SECONDS
    connection.send_command("CLIENT", "REPLY", "OFF")
    for at in range(0, len(numbers), 1_000):
        items = values.items(numbers[at : at + 1_000]).items()
        batch = [command % (len(key), key.encode(), len(ttl), ttl, len(value), value) for key, value in items]
        connection.send_packed_command([b"".join(batch)])
    connection.send_command("CLIENT", "REPLY", "ON")
    connection.read_response()
    pool.release(connection)


def measure(side: str, values: Values, options: argparse.Namespace, folder: Path) -> Outcome:
    make_credentials(folder)
    build, chosen = (options.other, options.set_other) if side == "other" else (Path.cwd(), options.set)
    pod = production_pod(build, chosen)
    if side != "valkey":
        with Pods(folder, build, pod, values) as pods:
            return pods.measure(side in options.roll)
    with Valkey(Setting(tls=True), folder, PORT) as valkey:
        valkey.start()
        valkey.wait()
        valkey.servers[0].config_set("maxmemory", int(pod.limit * VALKEY_SHARE))
        values.fill(pod, partial(store_in_valkey, valkey, values), valkey.evictions)
        return Outcome(pod.limit, 2, valkey.servers[0].dbsize(), peak_bytes(valkey.pids[0]))


def figures(outcome: Outcome, this: Outcome | None) -> dict[str, str]:
    after = outcome.after_roll
    return {
        "limit of a pod, MiB": f"{outcome.limit >> 20:,}",
        "distinct entries": f"{outcome.entries:,}",
        "for a GiB of the limits": f"{outcome.per_gib:,.0f}",
        "this build has, times": f"{this.per_gib / outcome.per_gib:.2f}" if this else "-",
        "left after the roll": "-" if after is None else f"{after / outcome.entries:.1%}",
        "peak resident size, MiB": f"{outcome.peak >> 20:,} ({outcome.peak / outcome.limit:.0%})",
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("other", nargs="?", type=Path, help="another build")
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=SIDES)
    parser.add_argument("--rows", nargs="+", default=["100", "2000", "json"])
    parser.add_argument("--roll", nargs="*", choices=SIDES[:2], default=["this"])
    parser.add_argument("--set", default="", help="values for this build's chart")
    parser.add_argument("--set-other", default="", help="values for the other build's chart")
    options = parser.parse_args()
    has_exceeded = False
    for row in options.rows:
        values, outcomes = Values(row), {}
        for side in (each for each in options.sides if each != "other" or options.other):
            began = time.monotonic()
            with TemporaryDirectory() as folder:
                outcome = outcomes[side] = measure(side, values, options, Path(folder))
            print(f"{row}, {side}: {outcome} in {time.monotonic() - began:.0f} s", file=sys.stderr)
            has_exceeded |= side == "this" and outcome.peak > outcome.limit
        name = f"{'JSON of ' * values.is_json}{values.mean_bytes:,} B"
        print_table(
            {f"{name}: {side}": figures(each, outcomes.get("this")) for side, each in outcomes.items()}
        )
    sys.exit("a node has exceeded its pod's limit" if has_exceeded else 0)


if __name__ == "__main__":
    main()
