"""The rows of `moving` in which a node is away while a client changes and reads entries."""

import random
import re
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import redis

from benchmarks.cluster.moving_servers import LIMIT_SECONDS, THIRD, TTL_SECONDS, Mover, OurMover
from benchmarks.harness.production import HOST, Valkey, parts
from cacheservice import SyncClient
from cacheservice.errors import CacheServiceError

AWAY_ROWS = ("pause", "back", "killed", "gone", "twice", "rolling")
"""In the order in which they run. Those that change the number of entries come last."""
COLUMNS = ("seconds", "CPU s", "gross CPU s", "MB", "entries lost", "hits lost", "failed changes", "stale")
NODES = range(3)
PAUSE_SECONDS = 12
TURN_SECONDS, TURN_KEYS = 0.5, 100
STEADY_SECONDS = 8
HOT_KEYS, SAMPLE_KEYS = 4_000, 20_000
ROOM = 1.6
"""Memory of a node that is not full, relative to its entries. Two such nodes can hold both copies of all."""


class Outcome(NamedTuple):
    seconds: float
    cpu_seconds: float
    megabytes: float
    gross_cpu_seconds: float
    lost: float
    seen: Counter[str]

    def cells(self) -> list[str]:
        seen = self.seen
        return [
            f"{self.seconds:.1f}",
            f"{self.cpu_seconds:.1f}",
            f"{self.gross_cpu_seconds:.1f}",
            f"{self.megabytes:.1f}",
            f"{self.lost:.2%}",
            f"{seen['reads'] - seen['hits']:,} of {seen['reads']:,}",
            f"{seen['changes'] - seen['confirmed']:,} of {seen['changes']:,}",
            f"{seen['stale']:,} of {seen['checked']:,}",
        ]


def draw(numbers: range, count: int) -> list[str]:
    return [f"product:{n}" for n in random.sample(numbers, min(count, len(numbers)))]


class Away(Mover):
    """Keys with even numbers change. The others do not, so one of them that is missing was lost."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.count = self.arguments.entries
        self.changed_at: dict[str, int] = {}
        self.stood_seconds = 0.0

    def meters(self) -> tuple[float, float, float]:
        """The time, the servers' CPU time, and the megabytes on loopback."""
        sent = int(re.findall(r"\blo:\s*(\d+)", Path("/proc/net/dev").read_text())[0])
        return *self.clocks(), (sent - self.scraped_bytes) / 1e6

    def since(self, before: tuple[float, ...]) -> list[float]:
        return [now - then for now, then in zip(self.meters(), before, strict=True)]

    def change(self, seen: Counter[str]) -> None:
        """Begins the values with the time, which is greater than the number that they began with."""
        keys, now = draw(range(0, self.count, 2), TURN_KEYS), time.monotonic_ns()
        deleted, written = keys[: TURN_KEYS // 5], keys[TURN_KEYS // 5 :]
        rest = self.setting.value_bytes - 8
        values = {key: now.to_bytes(8, "little") + random.randbytes(rest) for key in written}
        for call, own in ((self.write, values), (self.delete, deleted)):
            seen["changes"] += len(own)
            with suppress(CacheServiceError):
                call(own)
                self.changed_at |= dict.fromkeys(own, now)
                seen["confirmed"] += len(own)

    def check(self, keys: list[str], found: dict[str, bytes], seen: Counter[str]) -> None:
        stale = (int.from_bytes(value[:8], "little") < self.changed_at[key] for key, value in found.items())
        seen.update(checked=len(keys), stale=sum(stale))

    @contextmanager
    def calling(self, hot: list[str]) -> Iterator[Counter[str]]:
        def call() -> None:
            due, earlier = time.monotonic(), len(self.changed_at)
            while not done.wait(due - time.monotonic()):
                due += TURN_SECONDS  # Turns that a timeout has delayed are made up for.
                self.change(seen)
                seen.update(reads=TURN_KEYS, hits=len(self.try_read(random.sample(hot, TURN_KEYS))))
                changed = list(self.changed_at)[max(0, earlier - HOT_KEYS) :]
                keys = random.sample(changed, min(TURN_KEYS, len(changed)))
                self.check(keys, self.try_read(keys), seen)

        done, seen = threading.Event(), Counter()
        with ThreadPoolExecutor(1) as pool:
            calls = pool.submit(call)
            try:
                yield seen
            finally:
                done.set()
            calls.result()

    def present(self, keys: list[str]) -> dict[str, bytes]:
        return {key: value for part in parts(keys) for key, value in self.read(part).items()}

    def measure(self, row: str) -> Outcome:
        sample = list(self.present(draw(range(1, self.count, 2), SAMPLE_KEYS)))
        hot = random.sample(sample, min(HOT_KEYS, len(sample) // 2))
        cold = list(set(sample) - set(hot))
        with self.calling(hot):
            time.sleep(2 - TURN_SECONDS / 2)  # Connections open, and the meters are read between turns.
            before = self.meters()
            time.sleep(STEADY_SECONDS)
            _, cpu_rate, sent_rate = (each / STEADY_SECONDS for each in self.since(before))
        self.stood_seconds, before = 0.0, self.meters()
        with self.calling(hot) as seen:
            getattr(self, row)()
            self.settle()
            seconds, cpu, sent = self.since(before)
        changed = list(self.changed_at)
        self.check(changed, self.present(changed), seen)
        net = max(0, cpu - cpu_rate * seconds), max(0, sent - sent_rate * seconds)
        return Outcome(seconds - self.stood_seconds, *net, cpu, 1 - len(self.present(cold)) / len(cold), seen)

    def run_away_rows(self, rows: list[str]) -> Iterator[tuple[str, Outcome]]:
        began = time.monotonic()
        self.start_filled()
        print(f"  filled in {time.monotonic() - began:.0f} s", file=sys.stderr)
        for row in rows:
            self.prepare(row)
            outcome = self.measure(row)
            print(f"  {row}:", "; ".join(map("{} {}".format, COLUMNS, outcome.cells())), file=sys.stderr)
            yield row, outcome

    def settle(self) -> None:
        self.until(self.is_whole, pause=0.5)

    def pause(self, node: int = THIRD) -> None:
        for number in self.SERVERS[node]:
            self.running[number].send_signal(signal.SIGSTOP)
        time.sleep(PAUSE_SECONDS)
        for number in self.SERVERS[node]:
            self.running[number].send_signal(signal.SIGCONT)
        self.stood_seconds += PAUSE_SECONDS

    def twice(self) -> None:
        self.pause()
        time.sleep(3)
        self.stood_seconds += 3
        self.pause(THIRD - 1)

    def back(self, node: int = THIRD, how: signal.Signals = signal.SIGTERM) -> None:
        for number in self.SERVERS[node]:
            self.stop(number, how)
        for number in self.SERVERS[node]:
            self.start_server(number)

    def killed(self) -> None:
        self.back(how=signal.SIGKILL)


class OursAway(Away, OurMover):
    SERVERS = ((0,), (1,), (2,))
    snapshot_seconds = 0  # The snapshot that follows a handoff would be charged to the next row.
    drains = False

    def memory(self) -> int:
        size = self.setting.value_bytes
        needed = 2 * self.arguments.entries // 3 * (size + (170 if size > 487 else 90))
        return needed if self.arguments.full else int(ROOM * needed) + 2**22

    def answers_ready(self, number: int) -> bool:
        try:
            self.page(number, "readyz")
        except OSError:
            return False
        return True

    def is_whole(self) -> bool:
        """Whether all nodes are ready and up to date, and have dropped the entries of others."""
        if not all(map(self.answers_ready, self.running)):
            return False
        entries = 0.0
        for metrics in map(self.metrics, self.running):
            if metrics["handoff_pending"] or metrics["cluster_excluded"]:
                return False
            entries += metrics["store_entries"]
        return entries <= 2 * self.count

    def start_filled(self) -> None:
        super().start_filled()
        self.patient = self.enter_context(SyncClient(self.targets, **self.options))
        self.cache = self.enter_context(SyncClient(self.targets, tls=self.options["tls"]))

    def prepare(self, row: str) -> None:
        if THIRD not in self.running:
            self.start_server(THIRD)
        self.settle()
        self.wait_until_quiet()  # Late drops would pass for the cost of the steady load.
        if self.arguments.full or row == "rolling":
            before = [self.stats(node).evictions for node in NODES]
            while any(self.stats(node).evictions == before[node] for node in NODES):
                more = range(self.count, self.count + self.arguments.entries // 25)
                self.store_all(more)
                self.count = more.stop
            self.settle()
        entries, size = self.total("entries") // 3, self.total("bytes") / 3 / 2**20
        print(f"  a node has {entries:,} entries in {size:,.0f} MiB", file=sys.stderr)

    def write(self, values: dict[str, bytes]) -> None:
        self.cache.set_many(values, ttl=TTL_SECONDS)

    def delete(self, keys: list[str]) -> None:
        self.cache.delete_many(keys)

    def read(self, keys: list[str]) -> dict[str, bytes]:
        return self.patient.get_many(keys)

    def try_read(self, keys: list[str]) -> dict[str, bytes]:
        found = self.cache.get_many(keys, return_errors=True)
        return {key: value for key, value in found.items() if not isinstance(value, Exception)}

    def gone(self) -> None:
        self.stop(THIRD, signal.SIGKILL)
        self.wait_until_declared_dead()

    def rolling(self) -> None:
        for node in reversed(NODES):
            self.back(node)
            self.until(lambda node=node: self.answers_ready(node))


class ValkeyAway(Away, Valkey):
    """Three primaries with a replica each. Only replicas are away, as after a failover."""

    SERVERS = ((0, 1, 2), (3,), (4, 5))
    is_cluster = False

    def start_server(self, number: int) -> None:
        port = self.port + number
        (self.folder / str(port)).mkdir(exist_ok=True)
        flags = f"--maxmemory 0 --save {LIMIT_SECONDS} 1 --repl-backlog-size 10mb"  # Its default backlog.
        flags += (number not in NODES) * f" --replicaof {HOST} {port - 3}"
        self.add(number, self.spawn([*self.command(port, str(port)), *flags.split()]))

    def is_whole(self) -> bool:
        states = [server.info("replication") for server in self.servers]
        return all(
            own["master_link_status"] == "up" and own["slave_repl_offset"] >= primary["master_repl_offset"]
            for primary, own in zip(states[:3], states[3:], strict=True)
        )

    def start_filled(self) -> None:
        options = self.redis_options | {"retry": None, "socket_timeout": LIMIT_SECONDS}
        self.servers = [self.enter_context(redis.Redis(port=self.port + n, **options)) for n in range(6)]
        for number in range(6):
            self.start_server(number)
        self.settle()
        for part in self.batches(range(self.count)):
            self.write(self.items(part))
        self.settle()
        for replica in self.servers[3:]:
            replica.save()

    def prepare(self, row: str) -> None:
        """Nothing is evicted, and no server stays away."""

    def shards(self, keys: Collection[str]) -> Iterator[tuple[redis.Redis, list[str]]]:
        for number in NODES:
            if own := [key for key in keys if hash(key) % 3 == number]:
                yield self.servers[number], own

    def write(self, values: dict[str, bytes]) -> None:
        script = f"for i, key in ipairs(KEYS) do redis.call('SET', key, ARGV[i], 'EX', {TTL_SECONDS}) end"
        for server, own in self.shards(values):
            server.eval(script, len(own), *own, *map(values.get, own))

    def delete(self, keys: list[str]) -> None:
        for server, own in self.shards(keys):
            server.delete(*own)

    def read(self, keys: list[str]) -> dict[str, bytes]:
        found = (zip(own, server.mget(own), strict=True) for server, own in self.shards(keys))
        return {key: value for pairs in found for key, value in pairs if value is not None}

    try_read = read
