"""Our nodes and Valkey as people run them, their callers, and the CPU time that a call costs. Needs Linux."""

import asyncio
import itertools
import os
import random
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

import grpc
import redis
import redis.asyncio
import uvloop

import cacheservice
from benchmarks.harness.servers import program
from cacheservice import Client, SyncClient, Tls
from cacheservice.v1 import cache_pb2, cache_pb2_grpc, cluster_pb2, cluster_pb2_grpc

HOST = "127.0.0.1"
TIMEOUT = 20
TASKS = 32
READS_PER_WRITE = 10
FULL_MIB = 16
"""Memory of a node in a full cache. Valkey's primary and replica get half of it each, and 4 MiB more."""
_ENVIRONMENT = os.environ | {"PYTHONPATH": str(Path(cacheservice.__file__).parents[1])}
"""Has the nodes run the same build as their clients."""


@dataclass(frozen=True)
class Setting:
    value_bytes: int = 100
    zipf: bool = False
    """2,000 keys with Zipf's distribution and a time to live, instead of 128 equally popular ones without."""
    nodes: int = 1
    full: bool = False
    """Memory is full, and every write is of a new key, and so evicts another."""
    tls: bool = False
    """With certificates on both sides, also between the servers."""
    rules: bool = False
    metrics: bool = False
    """Our nodes have their port for Prometheus. Valkey is unchanged: it always keeps its statistics."""


CALLERS = {
    "get": "one thread reads: SyncClient, or redis-py",
    "set": "one thread writes",
    "tasks": "32 asyncio tasks, ten reads for each write",
    "many": "one thread reads 20 keys in a call (the figures are for the call)",
    "miss": "one thread misses and fills: get_or_load, or GET and SET",
    "stubs": "generated unary stubs through one node, ten reads for each write (Valkey: redis-py)",
    "redis": "redis-py through one node, ten reads for each write (Valkey: redis-py)",
}


class Workload:
    """The keys and values of a setting. Each system has its own instance, and gets the same sequence."""

    def __init__(self, setting: Setting) -> None:
        chance = random.Random(1)
        self.keys = [f"product:{n}" for n in range(2_000 if setting.zipf else 128)]
        weights = [(rank + 1) ** -0.9 for rank in range(len(self.keys))] if setting.zipf else None
        self.value = chance.randbytes(setting.value_bytes)
        self.ttl = 3_600 if setting.zipf else None
        self.to_read = itertools.cycle(chance.choices(self.keys, weights, k=30_000))
        self.new_keys = (f"product:new{n}" for n in itertools.count())
        self.to_write = self.new_keys if setting.full else self.to_read
        self.is_write = itertools.cycle([False] * READS_PER_WRITE + [True])
        draws = (dict.fromkeys(itertools.islice(self.to_read, 60)) for _ in range(300))
        self.pages = itertools.cycle([list(distinct)[:20] for distinct in draws])


Turn = Callable[[float], tuple[int, int]]
"""Calls until a time, and returns the number of calls, and of reads among them that have missed."""


def in_thread(call: Callable[[], object]) -> Turn:
    def turn(until: float) -> tuple[int, int]:
        calls = misses = 0
        while time.monotonic() < until or not calls:
            misses += call() is None
            calls += 1
        return calls, misses

    return turn


def in_tasks(runner: asyncio.Runner, call: Callable) -> Turn:
    async def task(until: float) -> tuple[int, int]:
        calls = misses = 0
        while time.monotonic() < until or not calls:
            misses += await call() is None
            calls += 1
        return calls, misses

    async def turn(until: float) -> tuple[int, int]:
        counts = await asyncio.gather(*(task(until) for _ in range(TASKS)))
        return sum(calls for calls, _ in counts), sum(misses for _, misses in counts)

    return lambda until: runner.run(turn(until))


def wait_until(is_done: Callable[[], object], what: str, seconds: float = 240) -> None:
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        with suppress(redis.ConnectionError, redis.TimeoutError, grpc.RpcError):
            if is_done():
                return
        time.sleep(0.2)
    raise TimeoutError(what)


def make_credentials(folder: Path) -> None:
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    signed = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:false -addext subjectAltName="
    for name, options in {
        "ca": "-addext keyUsage=critical,keyCertSign",
        "node": f"{signed}DNS:node,IP:{HOST}",
        "shop": f"{signed}DNS:shop",
        "site": f"{signed}DNS:site",
    }.items():
        command = f"{request} -subj /CN={name} -keyout {name}.key -out {name}.crt {options}"
        subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
    (folder / "access.toml").write_text(
        '[nodes]\ncertificates = ["node"]\n[applications.shop]\ncertificates = ["shop"]\n'
        + "".join(f'{right} = ["cart:", "product:", "user:"]\n' for right in ("read", "write", "invalidate"))
    )


class System(ExitStack):
    """The server processes of one system. They end with the context."""

    def __init__(self, setting: Setting, folder: Path, port: int) -> None:
        super().__init__()
        self.setting, self.folder, self.port = setting, folder, port
        self.work = Workload(setting)
        self.pids: list[int] = []
        self.idle_cores = 0.0
        self.ca, self.cert, self.key = (folder / name for name in ("ca.crt", "shop.crt", "shop.key"))
        self.redis_options: dict = {
            "host": HOST,
            "socket_timeout": TIMEOUT,
            "socket_connect_timeout": TIMEOUT,
        }
        if setting.tls:
            files = {"ssl_ca_certs": self.ca, "ssl_certfile": self.cert, "ssl_keyfile": self.key}
            self.redis_options |= {"ssl": True} | {name: str(path) for name, path in files.items()}

    def spawn(self, command: list[str]) -> subprocess.Popen:
        with open(self.folder / f"{self.port + len(self.pids)}.log", "wb") as log:
            process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log, env=_ENVIRONMENT)
        self.callback(process.wait)
        self.callback(process.kill)
        self.pids.append(process.pid)
        return process

    def cpu_seconds(self) -> list[float]:
        """Of each server, from the clock that clock_getcpuclockid(3) returns on Linux."""
        return [time.clock_gettime(~pid << 3 | 2) for pid in self.pids]

    def resident_mib(self) -> float:
        pages = sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in self.pids)
        return pages * os.sysconf("SC_PAGE_SIZE") / 2**20

    def mixed(self, read: Callable, write: Callable) -> Callable:
        work = self.work
        return lambda: write(next(work.to_write)) if next(work.is_write) else read(next(work.to_read))

    def redis_mix(self, client) -> Callable:
        return self.mixed(client.get, lambda key: client.set(key, self.work.value, ex=self.work.ttl))

    def fill(self) -> None:
        if self.setting.full:
            count = int(1.1 * FULL_MIB * 2**20 * max(1, self.setting.nodes / 2) / self.setting.value_bytes)
            self.store([f"product:ballast{n}" for n in range(count)])
        self.store(self.work.keys[::-1])


def parts(keys: list[str]) -> Iterator[list[str]]:
    return (keys[start : start + 200] for start in range(0, len(keys), 200))


class Ours(System):
    program = (sys.executable, "-m", "cacheservice")

    def __init__(self, setting: Setting, folder: Path, port: int) -> None:
        super().__init__(setting, folder, port)
        self.targets = [f"{HOST}:{self.port + n}" for n in range(setting.nodes)]
        tls = Tls(ca=self.ca, cert=self.cert, key=self.key) if setting.tls else None
        self.options = {"tls": tls, "timeout": TIMEOUT}

    def start(self, *more_flags: str) -> None:
        for n in range(self.setting.nodes):
            self.spawn([*self.command(n), *more_flags])

    def command(self, n: int) -> list[str]:
        setting, target = self.setting, f"{HOST}:{self.port + n}"
        flags = f"serve --node-id n{n} --listen {target} --seeds {','.join(self.targets[:3])}"
        flags += f" --redis-listen {HOST}:{self.port + 50 + n} --redis-placement spread"
        flags += f" --max-memory {FULL_MIB if setting.full else 1024}MiB"
        flags += setting.tls * " --tls-ca ca.crt --tls-cert node.crt --tls-key node.key"
        flags += setting.rules * " --access-file access.toml"
        flags += setting.metrics * f" --http-listen {HOST}:{self.port + 100 + n}"
        return [*self.program, *flags.split()]

    def wait(self) -> None:
        wait_until(lambda: all(map(self.is_ready, range(self.setting.nodes))), "our nodes are not ready")
        wait_until(lambda: all(map(self.sees_all_serve, self.targets)), "our nodes form no cluster")

    def is_ready(self, number: int) -> bool:
        log = (self.folder / f"{self.port + number}.log").read_text()
        if os.waitid(os.P_PID, self.pids[number], os.WEXITED | os.WNOHANG | os.WNOWAIT):
            raise RuntimeError(f"a node has exited: {log}")
        return "ready node=" in log

    def sees_all_serve(self, target: str) -> bool:
        with self.channel(target) as channel:
            view = cluster_pb2_grpc.ClusterServiceStub(channel).Describe(
                cluster_pb2.DescribeRequest(), timeout=TIMEOUT
            )
        serving = (cluster_pb2.MEMBER_STATE_ALIVE, cluster_pb2.MEMBER_PHASE_SERVING)
        return (
            sum((each.state, each.phase) == serving for each in view.topology.members) == self.setting.nodes
        )

    def channel(self, target: str) -> grpc.Channel:
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        if not self.setting.tls:
            return grpc.insecure_channel(target, options)
        files = (path.read_bytes() for path in (self.ca, self.key, self.cert))
        return grpc.secure_channel(target, grpc.ssl_channel_credentials(*files), options)

    def store(self, keys: list[str]) -> None:
        with SyncClient(self.targets[0], **self.options) as cache:
            for part in parts(keys):
                cache.set_many(dict.fromkeys(part, self.work.value), ttl=self.work.ttl)

    def evictions(self) -> int:
        with SyncClient(self.targets[0], **self.options) as cache:
            return 100 - len(cache.get_many([f"product:ballast{n}" for n in range(100)]))

    def scrape_ms(self) -> float:
        opener, costs = urllib.request.build_opener(urllib.request.ProxyHandler({})), []
        for _ in range(3):
            before = self.cpu_seconds()[0]
            opener.open(f"http://{HOST}:{self.port + 100}/metrics", timeout=TIMEOUT).read()
            costs.append(1e3 * (self.cpu_seconds()[0] - before))
            time.sleep(1.1)
        return median(costs)

    def caller(self, name: str, stack: ExitStack) -> Turn:
        work, value, ttl = self.work, self.work.value, self.work.ttl
        if name == "redis":
            client = stack.enter_context(redis.Redis(port=self.port + 50, **self.redis_options))
            return in_thread(self.redis_mix(client))
        if name == "stubs":
            stub = cache_pb2_grpc.CacheServiceStub(stack.enter_context(self.channel(self.targets[0])))
            return in_thread(
                self.mixed(
                    lambda key: stub.Get(cache_pb2.GetRequest(key=key), timeout=TIMEOUT).value or None,
                    lambda key: stub.Set(
                        cache_pb2.SetRequest(key=key, value=value, ttl_seconds=ttl), timeout=TIMEOUT
                    ),
                )
            )
        if name == "tasks":
            runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
            shared = Client(self.targets[0], **self.options)
            stack.callback(lambda: runner.run(shared.close()))
            return in_tasks(runner, self.mixed(shared.get, lambda key: shared.set(key, value, ttl=ttl)))
        cache = stack.enter_context(SyncClient(self.targets[0], **self.options))
        calls = {
            "get": lambda: cache.get(next(work.to_read)),
            "set": lambda: cache.set(next(work.to_write), value, ttl=ttl),
            "many": lambda: len(cache.get_many(page := next(work.pages))) == len(page) or None,
            "miss": lambda: cache.get_or_load(next(work.new_keys), lambda _: value, ttl=ttl),
        }
        return in_thread(calls[name])


class Valkey(System):
    def start(self) -> None:
        setting = self.setting
        self.is_cluster = setting.nodes > 1
        self.ports = range(self.port, self.port + (2 * setting.nodes if self.is_cluster else 1))
        for port in self.ports:
            self.spawn(self.command(port, Path(tempfile.mkdtemp(dir=self.folder)).name))

    def command(self, port: int, subfolder: str) -> list[str]:
        setting = self.setting
        flags = f"--bind {HOST} --dir {subfolder}"
        flags += " --repl-backlog-size 1mb"
        flags += " --repl-diskless-sync-delay 0 --maxmemory-policy allkeys-lru"
        flags += f" --maxmemory {FULL_MIB // 2 + 4 if setting.full else 1024}mb"
        flags += self.is_cluster * f" --cluster-enabled yes --cluster-port {port + 75}"
        flags += f" --port {0 if setting.tls else port}"
        if setting.tls:
            flags += f" --tls-port {port} --tls-cluster yes --tls-replication yes"
            flags += " --tls-ca-cert-file ../ca.crt"
            flags += " --tls-cert-file ../node.crt --tls-key-file ../node.key"
        flags += setting.rules * " --user shop on >example ~cart:* ~product:* ~user:* +@all"
        return [program("valkey-server"), "--save", "", *flags.split()]

    def wait(self) -> None:
        self.servers = [
            self.enter_context(redis.Redis(port=port, **self.redis_options)) for port in self.ports
        ]
        wait_until(lambda: all(server.ping() for server in self.servers), "Valkey does not start")
        if self.is_cluster:
            self.form_cluster()
        if self.setting.rules:
            self.redis_options |= {"username": "shop", "password": "example"}

    def form_cluster(self) -> None:
        count = self.setting.nodes
        primaries, replicas = self.servers[:count], self.servers[count:]
        for n, server in enumerate(primaries):
            server.execute_command(
                "CLUSTER", "ADDSLOTSRANGE", 16384 * n // count, 16384 * (n + 1) // count - 1
            )
        for n, server in enumerate(self.servers):
            for port in self.ports[:n]:
                server.execute_command("CLUSTER", "MEET", HOST, port, port + 75)
        wait_until(
            lambda: all(
                b"cluster_state:ok" in each.execute_command("CLUSTER", "INFO") for each in self.servers
            ),
            "Valkey forms no cluster",
        )
        for primary, replica in zip(primaries, replicas, strict=True):
            replica.execute_command("CLUSTER", "REPLICATE", primary.execute_command("CLUSTER", "MYID"))
        wait_until(
            lambda: all(each.info().get("master_link_status") == "up" for each in replicas), "no replicas"
        )

    def client(self, module=redis):
        return (module.RedisCluster if self.is_cluster else module.Redis)(
            port=self.port, **self.redis_options
        )

    def store(self, keys: list[str]) -> None:
        with self.client() as client:
            for part in parts(keys):
                pipeline = client.pipeline(transaction=False)
                for key in part:
                    pipeline.set(key, self.work.value, ex=self.work.ttl)
                pipeline.execute()

    def evictions(self) -> int:
        return self.servers[0].info()["evicted_keys"]

    def caller(self, name: str, stack: ExitStack) -> Turn:
        work, value, ttl = self.work, self.work.value, self.work.ttl
        if name == "tasks":
            runner = stack.enter_context(asyncio.Runner(loop_factory=uvloop.new_event_loop))
            shared = self.client(redis.asyncio)
            stack.callback(lambda: runner.run(shared.aclose()))
            return in_tasks(runner, self.redis_mix(shared))
        client = stack.enter_context(self.client())
        read_many = client.mget_nonatomic if self.is_cluster else client.mget
        calls = {
            "get": lambda: client.get(next(work.to_read)),
            "set": lambda: client.set(next(work.to_write), value, ex=ttl),
            "many": lambda: all(read_many(next(work.pages))) or None,
            "miss": lambda: client.get(key := next(work.new_keys)) or client.set(key, value, ex=ttl),
        }
        return in_thread(calls.get(name) or self.redis_mix(client))


def measure(system: System, turn: Turn, seconds: float) -> dict[str, float]:
    servers, client, began = sum(system.cpu_seconds()), time.process_time(), time.monotonic()
    calls, misses = turn(began + seconds)
    client, busy = time.process_time() - client, time.monotonic() - began
    time.sleep(0.02)  # Valkey's replicas may still be at work.
    servers = sum(system.cpu_seconds()) - servers - system.idle_cores * (time.monotonic() - began)
    spent = {"servers": servers, "client": client, "total": servers + client, "wall": busy}
    return {name: 1e6 * each / calls for name, each in spent.items()} | {"missed": misses / calls}


def measure_idle(systems: list[System], seconds: float) -> None:
    before, began = [sum(each.cpu_seconds()) for each in systems], time.monotonic()
    time.sleep(seconds)
    for system, earlier in zip(systems, before, strict=True):
        system.idle_cores = (sum(system.cpu_seconds()) - earlier) / (time.monotonic() - began)


def medians(rounds: list[dict[str, float]]) -> dict[str, float]:
    return {name: round(median(each[name] for each in rounds), 2) for name in rounds[0]}
