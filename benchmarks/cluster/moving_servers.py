"""The servers of `moving`, which come and go, and what that costs them."""

import argparse
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import redis

from benchmarks.cluster.capacity import Load
from benchmarks.harness.production import HOST, TIMEOUT, Ours, Setting, System, Valkey
from cacheservice import SyncClient
from cacheservice.v1 import admin_pb2, admin_pb2_grpc, cluster_pb2, cluster_pb2_grpc

THIRD, FOURTH = 2, 3
LIMIT_SECONDS = 3_600
TTL_SECONDS = 86_400
QUIET_SECONDS = 3
"""Time without a dropped entry after which full nodes count as done. It is not part of a row."""
SLOTS = 16_384
_OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class Cost(NamedTuple):
    entries: int
    seconds: float
    cpu_seconds: float

    @property
    def each_us(self) -> float:
        return 1e6 * self.cpu_seconds / self.entries


class Mover(System):
    """Servers that come and go, by number."""

    def __init__(self, arguments: argparse.Namespace, folder: Path, port: int) -> None:
        super().__init__(Setting(arguments.value_bytes, nodes=3, tls=True, metrics=True), folder, port)
        self.arguments = arguments
        self.running: dict[int, subprocess.Popen] = {}
        self.costs: dict[str, Cost] = {}
        self.scraped_bytes = 0
        self.settled = self.clocks()

    def add(self, number: int, process: subprocess.Popen) -> None:
        self.running[number] = process
        if self.arguments.loaded:
            os.sched_setaffinity(process.pid, {0})

    def log(self, pid: int) -> str:
        return (self.folder / f"{self.port + self.pids.index(pid)}.log").read_text()

    def stop(self, number: int, how: signal.Signals = signal.SIGTERM) -> None:
        process = self.running.pop(number)
        process.send_signal(how)
        if process.wait(LIMIT_SECONDS) not in (0, -signal.SIGKILL):
            raise RuntimeError(f"a server has failed: {self.log(process.pid)}")

    def until(self, is_done: Callable[[], object], pause: float = 0.1) -> None:
        """Polls less often as time passes, since the servers pay for it."""
        began = time.monotonic()
        while (waited := time.monotonic() - began) < LIMIT_SECONDS:
            for process in self.running.values():
                if process.poll() is not None:
                    raise RuntimeError(f"a server has exited with {process.poll()}: {self.log(process.pid)}")
            with suppress(redis.ConnectionError):
                if is_done():
                    self.settled = self.clocks()
                    return
            time.sleep(max(pause, waited / 50))
        raise TimeoutError("the servers do not settle")

    def clocks(self) -> tuple[float, float]:
        """The time, and the CPU time, including that of servers that have ended, and of Valkey's forks."""
        stats = (Path(f"/proc/{each.pid}/stat").read_text() for each in self.running.values())
        ticks = sum(int(field) for stat in stats for field in stat.rpartition(")")[2].split()[11:15])
        ended = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        return time.monotonic(), ticks / os.sysconf("SC_CLK_TCK") + ended

    @contextmanager
    def measuring(self, row: str, count: Callable[[], int]) -> Iterator[None]:
        began, used = self.clocks()
        yield
        seconds, used = self.settled[0] - began, self.settled[1] - used
        cost = self.costs[row] = Cost(count(), seconds, used)
        print(f"  {row}: {cost.entries:,} entries, {seconds:.1f} s, {cost.each_us:.1f} µs", file=sys.stderr)

    def batches(self, numbers: range) -> list[range]:
        size = min(1_000, 2**19 // self.setting.value_bytes + 1)
        return [numbers[begin : begin + size] for begin in range(0, len(numbers), size)]

    def items(self, numbers: range) -> dict[str, bytes]:
        """In the form that capacity's callers check."""
        rest = self.setting.value_bytes - 8
        return {f"product:{n}": n.to_bytes(8, "little") + os.urandom(rest) for n in numbers}

    def join(self, row: str = "join") -> None:
        with self.measuring(row, lambda: self.entries(FOURTH)):
            self.grow()

    def drain(self, row: str = "drain") -> None:
        entries = self.entries(FOURTH)
        with self.measuring(row, lambda: entries):
            self.shrink()

    def restart(self) -> None:
        entries = self.entries(THIRD)
        with self.measuring("restart", lambda: entries):
            self.stop(THIRD)
            self.start_server(THIRD)
            self.settle()

    def run_idle_rows(self) -> None:
        if self.arguments.loaded or {"join", "drain"} & set(self.arguments.rows):
            self.join()
            self.drain()
        if "restart" in self.arguments.rows:
            self.restart()


class Callers(Load):
    def _move_servers_to(self, core: int) -> None:
        """Leaves the servers on their core, since no other system takes turns with them."""

    def call_until(self, done: threading.Event) -> list[dict]:
        turns: list[dict] = []
        while not (turns and done.is_set()):
            turns.append(self.run(Seconds=2, Writes=0.1))
        return turns


class OurMover(Mover, Ours):
    snapshot_seconds = LIMIT_SECONDS
    drains = True

    def __init__(self, arguments: argparse.Namespace, folder: Path, port: int, build: Path) -> None:
        super().__init__(arguments, folder, port)
        self.admins: dict[int, admin_pb2_grpc.AdminServiceStub] = {}
        python = ("env", f"PYTHONPATH={build.resolve()}", sys.executable)
        self.program = (*python, "-m", "cacheservice")
        script = "from cacheservice.server.config import Settings; print(*Settings.model_fields)"
        self.known_settings = subprocess.check_output([*python, "-c", script], cwd=folder, text=True).split()

    def memory(self) -> int:
        entries, size = self.arguments.entries, self.setting.value_bytes
        # An entry takes more than 20 bytes beside its value, so full nodes have to evict some.
        return 2 * entries * (size + 20) // 3 if self.arguments.full else 2 * entries * (size + 200) + 2**26

    def start_server(self, number: int) -> None:
        flags = f"--max-memory {self.memory()} --data-dir data{self.port + number}"
        flags += f" --snapshot-seconds {self.snapshot_seconds}"
        if self.drains and "restart_seconds" in self.known_settings:
            flags += " --restart-seconds 0"  # Otherwise it would restart gracefully, and not drain.
        flags += f" --drain-seconds {LIMIT_SECONDS} --warmup-timeout-seconds {LIMIT_SECONDS}"
        # With equal seeds, all stores would have their keys in the same order, unlike in production.
        command = ["env", f"PYTHONHASHSEED={len(self.pids) + 1}", *self.command(number), *flags.split()]
        self.add(number, self.spawn(command))

    def stats(self, number: int) -> admin_pb2.StatsResponse:
        pid = self.running[number].pid
        if pid not in self.admins:
            channel = self.enter_context(self.channel(f"{HOST}:{self.port + number}"))
            self.admins[pid] = admin_pb2_grpc.AdminServiceStub(channel)
        return self.admins[pid].Stats(admin_pb2.StatsRequest(), timeout=LIMIT_SECONDS)

    def entries(self, number: int) -> int:
        return self.stats(number).entries

    def total(self, field: str) -> int:
        return sum(getattr(self.stats(number), field) for number in self.running)

    def page(self, number: int, path: str) -> str:
        with _OPENER.open(f"http://{HOST}:{self.port + 100 + number}/{path}", timeout=LIMIT_SECONDS) as page:
            body = page.read()
        self.scraped_bytes += len(body)
        return body.decode()

    def metrics(self, number: int) -> dict[str, float]:
        """Summed over their labels."""
        sums: dict[str, float] = {}
        for name, value in re.findall(r"(?m)^cacheservice_(\w+).* (\S+)$", self.page(number, "metrics")):
            sums[name] = sums.get(name, 0) + float(value)
        return sums

    def is_handed_off(self) -> bool:
        """Only the metrics tell for certain, but a scrape costs many times as much as Stats."""
        if any(self.stats(number).left_to_hand_off for number in self.running):
            return False
        return not self.metrics(0)["handoff_pending"]

    def wait_for_handoff(self) -> None:
        self.until(lambda: all("ready node=" in self.log(each.pid) for each in self.running.values()))
        self.until(self.is_handed_off)

    def has_two_copies(self) -> bool:
        surplus = self.total("entries") - 2 * self.arguments.entries
        if surplus < 0 and time.monotonic() > self.settled[0] + TIMEOUT:
            raise RuntimeError(f"{-surplus:,} copies are missing after the handoff")
        return not surplus

    def settle(self) -> None:
        self.wait_for_handoff()
        if self.arguments.full:
            self.wait_until_quiet()
        else:
            self.until(self.has_two_copies)

    def wait_until_quiet(self) -> None:
        dropped = self.total("let_go")
        while time.monotonic() < self.settled[0] + QUIET_SECONDS:
            time.sleep(0.2)
            before, dropped = dropped, self.total("let_go")
            if dropped != before:
                self.settled = self.clocks()

    def grow(self) -> None:
        self.start_server(FOURTH)
        self.settle()

    def shrink(self) -> None:
        self.stop(FOURTH)
        self.settle()
        shutil.rmtree(self.folder / f"data{self.port + FOURTH}")  # The next join is of a new node, too.

    def wait_until_declared_dead(self) -> None:
        def is_declared_dead() -> bool:
            members = stub.Describe(cluster_pb2.DescribeRequest(), timeout=TIMEOUT).topology.members
            return (f"n{THIRD}", cluster_pb2.MEMBER_STATE_DEAD) in [(m.node_id, m.state) for m in members]

        with self.channel(self.targets[0]) as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            self.until(is_declared_dead)

    def crash(self) -> None:
        entries = self.entries(THIRD)
        with self.measuring("crash", lambda: entries):
            self.stop(THIRD, signal.SIGKILL)
            self.wait_until_declared_dead()
            with self.measuring("copying", lambda: entries):
                self.settle()

    def for_batches(self, numbers: range, call: Callable[[SyncClient, range], object]) -> list:
        with SyncClient(self.targets[0], **self.options) as cache, ThreadPoolExecutor(3) as pool:
            return list(pool.map(partial(call, cache), self.batches(numbers)))

    def store_all(self, numbers: range) -> None:
        self.for_batches(numbers, lambda cache, part: cache.set_many(self.items(part), ttl=TTL_SECONDS))

    def start_filled(self) -> None:
        for number in range(self.setting.nodes):
            self.start_server(number)
        self.wait()
        self.wait_for_handoff()
        self.store_all(range(self.arguments.entries))

    def readable(self) -> int:
        def count(cache: SyncClient, part: range) -> int:
            return len(cache.get_many([f"product:{n}" for n in part]))

        return sum(self.for_batches(range(self.arguments.entries), count))

    def exclusions(self) -> Counter[str]:
        """How often the logs name each node as excluded. Scrapes would miss a short exclusion."""
        logs = "".join(map(self.log, self.pids))
        found = re.findall(r"keeping hints for .*|status: n\d.* but (?:is|are) excluded", logs)
        return Counter(re.findall(r"\bn\d\b", " ".join(found)))

    def run_loaded_rows(self, generator: Path) -> Iterator[tuple[str, ...]]:
        with Callers(self, "redis", generator) as callers, ThreadPoolExecutor(1) as pool:
            callers.run(Fill=True)  # Full nodes may have evicted the callers' keys.
            for row, move in (("join", self.join), ("drain", self.drain)):
                done, before = threading.Event(), self.exclusions()
                calling = pool.submit(callers.call_until, done)
                try:
                    move(f"loaded {row}")
                finally:
                    done.set()
                turns, cost = calling.result(), self.costs[f"loaded {row}"]
                calls = sum(each["Reads"] + each["Writes"] for each in turns)
                why = next((f" ({each['FirstWrong']!r})" for each in turns if each["Wrong"]), "")
                yield (
                    row,
                    f"{cost.seconds:.1f}",
                    f"{cost.seconds / self.costs[row].seconds:.2f}",
                    f"{cost.cpu_seconds / cost.seconds:.2f}",
                    f"{calls / sum(each['Seconds'] for each in turns):,.0f}",
                    f"{sum(each['Wrong'] for each in turns):,}{why}",
                    ", ".join(sorted(self.exclusions() - before)) or "none",
                )

    def run(self, generator: Path | None) -> list[tuple[str, ...]]:
        """Records the costs, and returns the rows under load."""
        self.start_filled()
        if self.arguments.full and not all(self.stats(n).evictions for n in self.running):
            raise RuntimeError("a node is not full")
        self.run_idle_rows()
        loaded = list(self.run_loaded_rows(generator)) if generator else []
        if "crash" in self.arguments.rows:
            self.crash()
        readable = self.readable()
        print(f"  {readable:,} of {self.arguments.entries:,} entries are left", file=sys.stderr)
        if readable != self.arguments.entries and not self.arguments.full:
            raise RuntimeError("entries are missing")
        return loaded


class ValkeyMover(Mover, Valkey):
    is_cluster = True

    def start_server(self, number: int) -> None:
        port = self.port + number
        (self.folder / str(port)).mkdir(exist_ok=True)
        flags = f"--maxmemory 0 --save {LIMIT_SECONDS} 1 --cluster-allow-replica-migration no"
        flags += " --cluster-node-timeout 60000"
        self.add(number, self.spawn([*self.command(port, str(port)), *flags.split()]))
        self.until(lambda: "Ready to accept" in self.log(self.running[number].pid))
        self.servers[number] = self.enter_context(redis.Redis(port=port, **self.redis_options))

    def cluster(self, number: int, *words: object):
        return self.servers[number].execute_command("CLUSTER", *words)

    def entries(self, number: int) -> int:
        return self.servers[number].dbsize()

    def meet(self, number: int) -> None:
        for port in range(self.port, self.port + number):
            self.cluster(number, "MEET", HOST, port, port + 75)

    def settle(self) -> None:
        def knows_all(number: int) -> bool:
            known = self.cluster(number, "NODES").count(b"master")
            return known == len(self.running) and b"cluster_state:ok" in self.cluster(number, "INFO")

        self.until(lambda: all(map(knows_all, self.running)))

    def has_one_copy(self) -> bool:
        return sum(map(self.entries, self.running)) == self.arguments.entries

    def migrate(self, source: int, target: int) -> None:
        first, before = SLOTS * min(source, target) // 3, self.entries(source)
        slots = ("SLOTSRANGE", first, first + SLOTS // 12 - 1)
        self.cluster(source, "MIGRATESLOTS", *slots, "NODE", self.cluster(target, "MYID"))
        self.until(lambda: self.entries(source) < before and self.has_one_copy())

    def grow(self) -> None:
        self.start_server(FOURTH)
        self.meet(FOURTH)
        self.settle()
        for number in range(FOURTH):
            self.migrate(number, FOURTH)

    def shrink(self) -> None:
        for number in range(FOURTH):
            self.migrate(FOURTH, number)

    def run(self) -> None:
        self.servers = {}
        for number in range(3):
            self.start_server(number)
            self.cluster(number, "ADDSLOTSRANGE", SLOTS * number // 3, SLOTS * (number + 1) // 3 - 1)
            self.cluster(number, "SET-CONFIG-EPOCH", number + 1)
            self.meet(number)
        self.settle()
        with self.client() as client:
            for part in self.batches(range(self.arguments.entries)):
                pipeline = client.pipeline()
                for key, value in self.items(part).items():
                    pipeline.set(key, value, ex=TTL_SECONDS)
                pipeline.execute()
        self.run_idle_rows()
        if not self.has_one_copy():
            raise RuntimeError("Valkey lacks entries")
