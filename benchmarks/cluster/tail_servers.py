"""The servers that benchmarks.cluster.tail probes, filled with the same entries."""

import argparse
import asyncio
import itertools
import multiprocessing
import os
import random
import shlex
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any, TypeVar

import redis

from benchmarks.cluster import tail_probe
from benchmarks.cluster.tail_probe import HOST, Caller, GrpcCaller, Read, RedisCaller
from benchmarks.harness.pods import Pod
from benchmarks.harness.servers import free_ports, program
from cacheservice import Client
from cacheservice.ring import Ring, RingMember

STRINGS, TAGGED, HASHES, MEMBERS, NAMESPACES = 460_000, 40_000, 100_000, 200_000, 20
"""What the probed server holds: strings with and without tags, hashes, and the members of a sorted set."""
VALUE = b"v" * 100
POD_FACTOR, POD_MIB = 1.4, 230
"""A pod with so many times a max_memory, and so many MiB more, derives about that max_memory."""
ALL_CORES = os.sched_getaffinity(0)
RING = Ring(RingMember(f"n{number}") for number in (1, 2, 3, 4))
HERE = next(tag for n in itertools.count() if RING.owners(tag := f"{{t{n}}}", 1) == ("n1",))
"""A hash tag whose primary is the probed node, with and without a fourth node."""
PROBE_KEY, BOARD = f"probe:{HERE}", f"board:{HERE}"

T = TypeVar("T")


@dataclass(frozen=True)
class Row:
    """What the probe has seen in one situation."""

    reads: dict[str, list[Read]]
    """By caller."""
    seconds: float
    starved: float
    """The share of the time in which the server has waited for a core."""

    def percentile(self, caller: str, rank: float) -> float:
        times = sorted(ms for ms, _ in self.reads[caller])
        return times[min(len(times) - 1, int(len(times) * rank / 100))]

    @property
    def failed(self) -> int:
        return sum(not is_hit for reads in self.reads.values() for _, is_hit in reads)


def batches(items: Iterable[T], size: int) -> Iterator[list[T]]:
    left = iter(items)
    while batch := list(itertools.islice(left, size)):
        yield batch


def wait_until(condition: Callable[[], object], seconds: float = 900) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with suppress(OSError, redis.RedisError):
            if condition():
                return
        time.sleep(0.1)
    raise TimeoutError(f"waited {seconds} s for {condition.__qualname__}")


class Server(ExitStack):
    """A probed process and its peers. `setup` is "full", or a feature that gets a small server of its own."""

    name = ""
    keys_per_entry = 1.0

    def __init__(self, options: argparse.Namespace, setup: str) -> None:
        super().__init__()
        self.options, self.setup = options, setup
        self.port = free_ports(16)[0]
        """Process n has its Redis port at `port` + n, its gRPC port 5 above that, and its HTTP port 10."""
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="tail-")))
        self.mib = max(64, round(256 * options.scale))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.rows: dict[str, Row] = {}
        tls: dict[str, Any] = {}
        if setup == "tls":
            request = "req -x509 -newkey rsa:2048 -nodes -days 1 -subj /CN=tail -keyout tls.key -out tls.crt"
            self.run(program("openssl"), *request.split(), "-addext", f"subjectAltName=IP:{HOST}")
            cert, key = str(self.folder / "tls.crt"), str(self.folder / "tls.key")
            tls = {"ssl": True, "ssl_ca_certs": cert, "ssl_certfile": cert, "ssl_keyfile": key}
        self.redis: Any = self.enter_context(redis.Redis(HOST, self.port + 1, socket_timeout=120, **tls))

    def start(self) -> None:
        self.start_processes()
        wait_until(self.set_probe_key)
        if self.setup == "full":
            if self.options.pod:
                self.fill_up()
            self.fill()

    def set_probe_key(self) -> object:
        return self.redis.set(PROBE_KEY, tail_probe.VALUE)

    def tls_context(self, *protocols: str) -> ssl.SSLContext | None:
        if self.setup != "tls":
            return None
        context = ssl.create_default_context(cafile=self.folder / "tls.crt")
        context.load_cert_chain(self.folder / "tls.crt", self.folder / "tls.key")
        context.set_alpn_protocols(protocols)
        return context

    def spawn(self, number: int, command: Sequence[str], **variables: str) -> None:
        with (self.folder / f"{number}.log").open("w") as log:
            process = subprocess.Popen(
                command, cwd=self.folder, stdout=log, stderr=log, env=os.environ | variables
            )
        self.callback(process.wait)
        self.callback(process.kill)
        self.processes[number] = process
        if number == 1:
            os.sched_setaffinity(process.pid, ALL_CORES)

    def run(self, *command: str, **variables: str) -> None:
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True, env=os.environ | variables)

    def pipeline(self, commands: Iterable[Sequence[object]]) -> None:
        pipeline = self.redis.pipeline(transaction=False)
        for command in commands:
            pipeline.execute_command(*command)
        pipeline.execute()

    def pages(self, match: str | None = None) -> Iterator[list[bytes]]:
        cursor = None
        while cursor != 0:
            cursor, keys = self.redis.scan(cursor or 0, match, count=100)
            yield keys

    def share(self, count: int) -> range:
        """Returns the numbers of as many keys as leave `count` on the probed server."""
        return range(round(count * self.options.scale * self.keys_per_entry))

    def fill(self) -> None:
        for batch in batches(self.share(STRINGS), 1_000):  # Some expire all the time, as in real life.
            self.set_many([f"space{n % NAMESPACES}:{n}" for n in batch], VALUE, random.randint(20, 21_600))
        self.set_tagged({f"page:{n}": [f"half{n % 2}", f"product{n // 4}"] for n in self.share(TAGGED)})
        for batch in batches(self.share(HASHES), 1_000):
            self.pipeline(("HSET", f"user:{n}", "name", "Ada", "visits", n, "plan", "free") for n in batch)
        for batch in batches(range(round(MEMBERS * self.options.scale)), 500):
            self.redis.zadd(BOARD, {f"player{n}": n for n in batch})

    def fill_up(self) -> None:
        """Writes values of 2 kB until the probed server evicts. They are then its newest entries."""
        self.invalidate_prefix("filler:")
        before = self.redis.info("stats")["evicted_keys"]
        for batch in batches(range(self.mib * 2_000), 500):
            self.set_many([f"filler:{n}" for n in batch], bytes(2_000), 3_600)
            self.set_probe_key()
            if self.redis.info("stats")["evicted_keys"] > before:
                return
        raise RuntimeError(f"{self.name} evicts nothing")

    def usage(self) -> tuple[int, int, int]:
        """Returns the main thread's nanoseconds on a core and waiting for one, and how often it has slept.

        The wait includes the time that a hypervisor has taken from an average core (steal time).
        """
        folder = Path(f"/proc/{self.processes[1].pid}")
        running, waiting, _ = map(int, (folder / "schedstat").read_text().split())
        stolen_ticks = int(Path("/proc/stat").read_text().split()[8])
        waiting += stolen_ticks * 10**9 // os.sysconf("SC_CLK_TCK") // len(ALL_CORES)
        status = (folder / "status").read_text().split()
        return running, waiting, int(status[status.index("voluntary_ctxt_switches:") + 1])

    def is_calm(self) -> bool:
        before = self.usage()
        time.sleep(0.25)
        running, _, naps = (now - then for now, then in zip(self.usage(), before, strict=True))
        return running < 0.5 * 0.25e9 and naps >= 2

    def callers(self) -> list[Caller]:
        return [RedisCaller(self.port + 1, PROBE_KEY, self.options.rate, self.tls_context())]

    @contextmanager
    def probed(self, name: str) -> Iterator[None]:
        """Probes during the block, and until the background work that it has started is done."""
        wait_until(self.is_calm)
        ours, theirs = multiprocessing.Pipe()
        callers = self.callers()
        child = multiprocessing.get_context("fork").Process(target=tail_probe.probe, args=(callers, theirs))
        child.start()
        theirs.close()
        began, waited = time.monotonic(), self.usage()[1]
        try:
            with self._saturated():
                yield
            wait_until(self.is_calm)
        finally:
            ours.send("stop")
            reads = ours.recv()
            child.join()
            for caller in callers:
                caller.socket.close()
        seconds = time.monotonic() - began
        self.rows[name] = Row(reads, seconds, (self.usage()[1] - waited) / 1e9 / seconds)

    @contextmanager
    def _saturated(self) -> Iterator[None]:
        """With `--saturated`, sends the server as many reads as it can take."""
        with ExitStack() as stack:
            if self.options.saturated:
                arguments = f"-p {self.port + 1} -c 50 -P 16 -n 2000000000 -q GET {PROBE_KEY}".split()
                load = subprocess.Popen([program("valkey-benchmark"), *arguments], stdout=subprocess.DEVNULL)
                stack.callback(load.wait)
                stack.callback(load.kill)
            yield

    def start_processes(self) -> None:
        raise NotImplementedError

    def set_many(self, keys: Sequence[str], value: bytes, ttl: float) -> None:
        raise NotImplementedError

    def set_tagged(self, tags_by_key: Mapping[str, list[str]]) -> None:
        raise NotImplementedError

    def invalidate_prefix(self, prefix: str) -> None:
        raise NotImplementedError


class Collector(BaseHTTPRequestHandler):
    """Accepts metrics over OTLP, and counts the requests."""

    exports = 0

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        Collector.exports += 1
        self.send_response_only(200)
        self.end_headers()


class Ours(Server):
    name = "cacheservice"
    keys_per_entry = 1.5

    def start_processes(self) -> None:
        self._numbers = (1, 2, 3) if self.setup == "full" else (1,)
        for number in self._numbers:
            self._start_node(number)
        wait_until(lambda: all(self.http("readyz", number) for number in self._numbers), 60)
        if self.setup == "full":
            self._wait_for = self.enter_context(asyncio.Runner()).run
            self._client = self._wait_for(Client(self._address(1), timeout=30).__aenter__())
            self.callback(lambda: self._wait_for(self._client.close()))

    def _address(self, number: int) -> str:
        return f"{HOST}:{self.port + 5 + number}"

    def _start_node(self, number: int) -> None:
        settings = {
            "full": f"--data-dir data{number} --snapshot-seconds 0 --redis-scripts true --drain-seconds 900"
            " --restart-seconds 0",
            "journal": "--data-dir data --journal second",
            "dictionary": "--compression dictionary",
            "tls": "--tls-ca tls.crt --tls-cert tls.crt --tls-key tls.key",
        }.get(self.setup, "")
        arguments = (
            f"serve --node-id n{number} --cluster-id tail {settings} "
            f"--listen {self._address(number)} --seeds {','.join(map(self._address, self._numbers))} "
            f"--redis-listen {HOST}:{self.port + number} --http-listen {HOST}:{self.port + 10 + number}"
        )
        python = shlex.split(self.options.wrap) if number == 1 and self.options.wrap else [sys.executable]
        # A variable, because older builds lack the setting.
        variables = {"CACHESERVICE_REDIS_PLACEMENT": "spread"} | (
            self._collect() if self.setup == "otlp" else {}
        )
        if self.options.pod:
            pod = Pod(round(POD_FACTOR * self.mib + POD_MIB) << 20, {})
            python = [*self.enter_context(pod.container()), *python]
            arguments += f" --memory-limit {pod.limit}"
            variables |= pod.variables
        else:
            arguments += f" --max-memory {self.mib}MiB"
        command = [*python, "-m", "cacheservice", *arguments.split()]
        self.spawn(number, command, PYTHONPATH=str(self.options.build.resolve()), **variables)

    def _collect(self) -> dict[str, str]:
        collector = self.enter_context(HTTPServer((HOST, self.port + 15), Collector))
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        self.callback(collector.shutdown)
        return {
            "OTEL_EXPORTER_OTLP_METRICS_ENDPOINT": f"http://{HOST}:{self.port + 15}/v1/metrics",
            "OTEL_METRIC_EXPORT_INTERVAL": "1000",
            "no_proxy": HOST,
        }

    def callers(self) -> list[Caller]:
        grpc = GrpcCaller(self.port + 6, PROBE_KEY, self.options.rate / 2, self.tls_context("h2"))
        return [*super().callers(), grpc]

    def http(self, path: str, number: int = 1) -> object:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{HOST}:{self.port + 10 + number}/{path}", timeout=60) as response:
            return response.read()

    def command(self, *words: str) -> None:
        command = (sys.executable, "-m", "cacheservice", *words, "--target", self._address(1))
        self.run(*command, PYTHONPATH=str(self.options.build.resolve()))

    def set_many(self, keys: Sequence[str], value: bytes, ttl: float) -> None:
        self._wait_for(self._client.set_many(dict.fromkeys(keys, value), ttl))

    def set_tagged(self, tags_by_key: Mapping[str, list[str]]) -> None:
        async def write(keys: list[str]) -> None:
            await asyncio.gather(
                *(self._client.set(key, VALUE, 3_600, tags=tags_by_key[key]) for key in keys)
            )

        for batch in batches(tags_by_key, 300):
            self._wait_for(write(batch))

    def scrape(self) -> None:
        self.http("metrics")

    def invalidate_tag(self, tag: str) -> None:
        self._wait_for(self._client.invalidate_tag(tag))

    def invalidate_prefix(self, prefix: str) -> None:
        self._wait_for(self._client.invalidate_prefix(prefix))

    def snapshot(self) -> None:
        self.command("snapshot")

    def add_peer(self) -> None:
        self._start_node(4)
        wait_until(lambda: self.http("readyz", 4))


class Valkey(Server):
    name = "valkey"

    def start_processes(self) -> None:
        settings = {
            "journal": "--appendonly yes",
            "tls": f"--port 0 --tls-port {self.port + 1} --tls-cert-file tls.crt --tls-key-file tls.key "
            "--tls-ca-cert-file tls.crt",
        }
        self._start_node(1, settings.get(self.setup, ""))

    def _start_node(self, number: int, settings: str) -> None:
        arguments = (
            f"--bind {HOST} --port {self.port + number} --dbfilename {number}.rdb --maxmemory {self.mib}mb "
            f"--maxmemory-policy allkeys-lru --repl-diskless-sync-delay 0 {settings}"
        )
        self.spawn(number, [program("valkey-server"), "--save", "", *arguments.split()])

    def set_many(self, keys: Sequence[str], value: bytes, ttl: float) -> None:
        self.pipeline(("SET", key, value, "PX", round(ttl * 1_000)) for key in keys)

    def set_tagged(self, tags_by_key: Mapping[str, list[str]]) -> None:
        for keys in batches(tags_by_key, 300):
            self.set_many(keys, VALUE, 3_600)
            self.pipeline(("SADD", f"tag:{tag}", key) for key in keys for tag in tags_by_key[key])

    def scrape(self) -> None:
        self.redis.info("all")

    def invalidate_tag(self, tag: str) -> None:
        while keys := self.redis.spop(f"tag:{tag}", 100):
            self.redis.unlink(*keys)

    def invalidate_prefix(self, prefix: str) -> None:
        for keys in filter(None, self.pages(f"{prefix}*")):
            self.redis.unlink(*keys)

    def snapshot(self) -> None:
        self.redis.bgsave()
        wait_until(lambda: not self.redis.info("persistence")["rdb_bgsave_in_progress"])

    def add_peer(self) -> None:
        self._start_node(4, f"--replicaof {HOST} {self.port + 1}")
        with redis.Redis(HOST, self.port + 4) as replica:
            wait_until(lambda: "'master_link_status': 'up'" in str(replica.info("replication")))
        self.processes[4].kill()
