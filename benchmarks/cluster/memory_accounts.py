"""The rows of `abuse` in which connections or small requests could take the memory of entries."""

import asyncio
import os
import re
import resource
import signal
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import count, islice
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from threading import Event

import grpc
import redis

from benchmarks.harness.pods import Pod, peak_bytes, production_pod
from benchmarks.harness.production import HOST, Setting, Valkey, make_credentials
from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice import Client, SyncClient, Tls
from cacheservice.errors import CacheServiceError
from cacheservice.server.config import IDLE_CONNECTION_BYTES, MIN_BUFFER_BYTES, TLS_SESSION_BYTES, Settings
from cacheservice.server.process.sizing import process_bytes
from cacheservice.testing import NodeProcess, wait_until
from cacheservice.v1 import cache_pb2, cache_pb2_grpc

MiB = 1 << 20
TIMEOUT = 60
PAGE = os.urandom(100_000)
FLOOD_SECONDS = 30
CROWD = 1_200
"""Clients that call at the same moment. A pod of 512Mi admits so many."""
GREEDY_SCRIPT = "local s, t = string.rep('x', 7e6), {} for i = 1, 30 do t[i] = s end return #cjson.encode(t)"
"""It takes all the memory that the interpreter may have."""
ACCESS = """[nodes]
certificates = ["node"]
[applications.shop]
certificates = ["shop"]
read = ["shop:"]
write = ["shop:"]
max_memory = "4MiB"
[applications.site]
certificates = ["site"]
read = [""]
write = [""]
invalidate = [""]
"""
Row = dict[str, str]


def memory_of(pid: int, field: str = "VmRSS") -> int:
    """Returns a size from the process's status in bytes, without the files that it maps."""
    sizes = dict(re.findall(r"(\w+):\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text()))
    return (int(sizes[field]) - int(sizes["RssFile"])) * 1024


def fill_up(cache: SyncClient, nodes: Sequence[NodeProcess], value_bytes: int) -> None:
    """Writes new keys until all nodes have evicted for them. The values do not compress in a snapshot."""

    def write(batch: int) -> None:
        cache.set_many({f"fill:{batch}:{n}": os.urandom(value_bytes) for n in range(step)})

    step = min(1_000, 500_000 // value_bytes + 1)
    before, batches = [node.stats() for node in nodes], count(nodes[0].stats().entries)
    with ThreadPoolExecutor(2) as pool:
        while any(node.stats().evictions == was.evictions for node, was in zip(nodes, before, strict=True)):
            list(pool.map(write, islice(batches, 50)))


class Site(ExitStack):
    """Nodes and their callers, which end with the context. Only the application "shop" has a quota."""

    def __init__(self, source: Path, values: str = "") -> None:
        super().__init__()
        self.source, self._values = source, values
        self._pod: Pod | None = None
        self.nodes: list[NodeProcess] = []
        self.folder = Path(self.enter_context(TemporaryDirectory()))
        make_credentials(self.folder)
        (self.folder / "access.toml").write_text(ACCESS)
        self._context = ssl.create_default_context(cafile=self.folder / "ca.crt")
        self._context.load_cert_chain(self.folder / "site.crt", self.folder / "site.key")

    def tls(self, name: str = "site") -> Tls:
        folder = self.folder
        return Tls(ca=folder / "ca.crt", cert=folder / f"{name}.crt", key=folder / f"{name}.key")

    def start(self, nodes: int, mib: int) -> None:
        self._settings = Settings(max_memory=mib * MiB, max_connections=1)
        self._start(nodes, f"--max-memory {mib}MiB", {})

    def start_full_pod(self, value_bytes: int, nodes: int = 1) -> None:
        """Starts nodes with the production values, and fills them."""
        self._pod = production_pod(self.source, self._values)
        self._start(nodes, f"--data-dir {self.folder}/data{{number}}", self._pod.variables)
        fill_up(self.cache, self.nodes, value_bytes)

    def _start(self, nodes: int, flags: str, variables: dict[str, str]) -> None:
        flags += f" --redis-listen {HOST}:0 --default-timeout-seconds {TIMEOUT}"
        flags += f" --access-file {self.folder}/access.toml"
        options = {"tls": self.tls("node"), "source": self.source, "variables": variables}
        for number in range(nodes):
            seeds = ("--seeds", self.nodes[0].address if number else "")
            prefix = self.enter_context(self._pod.container()) if self._pod else ()
            own = flags.format(number=number).split()
            node = NodeProcess(self.folder, f"n{number}", *own, *seeds, prefix=prefix, **options)
            self.callback(node.kill)
            self.nodes.append(node)
            node.wait_ready()
        self.address = self.nodes[0].address
        self.redis_port = int(self.nodes[0].redis_url.rpartition(":")[2])
        self.cache = self.enter_context(SyncClient(self.address, tls=self.tls(), timeout=TIMEOUT))

    def redis(self, name: str = "site") -> redis.Redis:
        tls = self.tls(name)
        files = {"ssl_ca_certs": tls.ca, "ssl_certfile": tls.cert, "ssl_keyfile": tls.key}
        client = redis.Redis(HOST, self.redis_port, ssl=True, socket_timeout=TIMEOUT, retry=None, **files)
        return self.enter_context(client)

    def fill(self, prefix: str, entries: int, size: int) -> list[str]:
        keys, value, step = [f"{prefix}:{n}" for n in range(entries)], os.urandom(size), 1_000_000 // size
        for start in range(0, entries, step):
            self.cache.set_many(dict.fromkeys(keys[start : start + step], value))
        return keys

    def present(self, keys: list[str]) -> int:
        return sum(len(self.cache.get_many(keys[at : at + 100])) for at in range(0, len(keys), 100))

    def connect_redis(self, page: bytes = PAGE) -> socket.socket:
        """Opens a connection that writes and reads the page, and is then idle."""
        tcp = socket.create_connection((HOST, self.redis_port), TIMEOUT)
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = self.enter_context(self._context.wrap_socket(tcp, server_hostname=HOST))
        value = b"$%d\r\n%b\r\n" % (len(page), page)
        connection.sendall(b"*3\r\n$3\r\nSET\r\n$4\r\npage\r\n%bGET page\r\n" % value)
        with connection.makefile("rb") as replies:
            if replies.readline() != b"+OK\r\n" or replies.read(len(value)) != value:
                raise BenchmarkImpossible("a connection was refused")
        return connection

    def connect_grpc(self) -> cache_pb2_grpc.CacheServiceStub:
        """The same on the gRPC port."""
        files = ((self.folder / name).read_bytes() for name in ("ca.crt", "site.key", "site.crt"))
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        channel = grpc.secure_channel(self.address, grpc.ssl_channel_credentials(*files), options)
        stub = cache_pb2_grpc.CacheServiceStub(self.enter_context(channel))
        stub.Set(cache_pb2.SetRequest(key="page", value=PAGE), timeout=TIMEOUT)
        stub.Get(cache_pb2.GetRequest(key="page"), timeout=TIMEOUT)
        return stub

    @contextmanager
    def stalled(self) -> Iterator[None]:
        """Stops the first node meanwhile. Requests then arrive together, as from many machines."""
        self.nodes[0].process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.nodes[0].process.send_signal(signal.SIGCONT)

    def judge(self, figures: Row, is_good: bool, connections: int = 0, in_kernel: int = 0) -> Row:
        """Adds the peak of the nodes' memory, its limit with so many connections, and the verdict."""
        if self._pod is not None:
            peak, allowed = max(peak_bytes(node.process.pid) for node in self.nodes), self._pod.limit
            peak += in_kernel
            is_good &= all(node.is_running for node in self.nodes)
        else:
            peak = max(memory_of(node.process.pid, "VmHWM") for node in self.nodes if node.is_running)
            allowed = process_bytes(self._settings) + connections * (
                IDLE_CONNECTION_BYTES + TLS_SESSION_BYTES
            )
        return figures | {
            "largest size, MiB": f"{peak / MiB:,.0f}",
            "allowed, MiB": f"{allowed / MiB:,.0f}",
            "verdict": "PASS" if is_good and peak <= allowed else "FAIL",
        }


def allow_files(number: int) -> None:
    """Raises the limit on open files, which the servers inherit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < number:
        raise BenchmarkImpossible(f"the limit on open files must be at least {number:,}")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, number), hard))


def cost_of_each(pid: int, connect: Callable[[], object]) -> str:
    """Returns the kB that a connection adds, once the first ones have filled the holes of the heap."""
    sizes = []
    for number in (200, 1_000):
        for _ in range(number):
            connect()
        time.sleep(6)  # Valkey shrinks the buffers of idle clients after some seconds.
        sizes.append(memory_of(pid))
    return f"{(sizes[1] - sizes[0]) / number / 1_000:.0f}"


def one_idle_connection(site: Site) -> Row:
    allow_files(4_096)
    site.start(1, 1_024)
    pid = site.nodes[0].process.pid
    row = {"Redis port, kB": cost_of_each(pid, site.connect_redis)}
    row["gRPC port, kB"] = cost_of_each(pid, site.connect_grpc)
    with socket.create_server((HOST, 0)) as free:
        site.redis_port = free.getsockname()[1]
    valkey = site.enter_context(Valkey(Setting(tls=True), site.folder, site.redis_port))
    valkey.start()
    valkey.wait()
    return row | {"Valkey, kB": cost_of_each(valkey.pids[0], site.connect_redis)}


def idle_connections(mib: int, number: int, site: Site) -> Row:
    """Only the last 500 are on the gRPC port, where a node ends idle connections after a minute."""
    allow_files(3 * number)
    site.start(1, mib)
    entries = mib * MiB // 20_000
    before = site.present(site.fill("before", entries, 20_000))
    for connect in [site.connect_redis] * (number - 500) + [site.connect_grpc] * 500:
        connect()
    keys = site.fill("after", entries, 20_000)
    files = len(os.listdir(f"/proc/{site.nodes[0].process.pid}/fd"))
    kept = site.present(keys) / before
    return site.judge({"open files": f"{files:,}", "entries kept": f"{kept:.0%}"}, kept >= 0.9, number)


def all_connections(value_bytes: int, site: Site) -> Row:
    """Opens connections to the Redis port of a full pod until one is refused, and closes them again."""

    def connect(_: int) -> None:
        with suppress(BenchmarkImpossible, OSError):
            while True:
                connections.append(site.connect_redis(PAGE[:2_000]))

    allow_files(15_000)
    site.start_full_pod(value_bytes)
    [node], connections = site.nodes, []
    full, size, began = node.stats(), peak_bytes(node.process.pid), time.monotonic()
    before, loan = full.entries, full.max_bytes - sum(part.max_bytes for part in full.parts)
    least = 0.79 * (1 - loan / full.bytes)  # Connections may take the loan, and a fifth of the rest.
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(connect, range(8)))
    figures = {"admitted": f"{len(connections):,} in {time.monotonic() - began:.0f} s"}
    time.sleep(5)
    kept = node.stats().entries / before
    for connection in connections:
        connection.close()
    time.sleep(2)
    fill_up(site.cache, site.nodes, value_bytes)
    after = node.stats().entries / before
    figures |= {"entries kept": f"{kept:.0%} (goal: {least:.0%})", "entries afterwards": f"{after:.0%}"}
    return site.judge(figures | {"size before, MiB": f"{size / MiB:,.0f}"}, kept >= least and after >= 0.95)


def pipelines_at_once(site: Site) -> Row:
    def read(connection: socket.socket) -> None:
        with connection.makefile("rb") as replies:
            replies.read(250 * len(b"$2000\r\n%b\r\n" % PAGE[:2_000]))

    allow_files(4 * CROWD)
    site.start_full_pod(2_000)
    connections = [site.connect_redis(PAGE[:2_000]) for _ in range(CROWD)]
    time.sleep(2)
    before = site.nodes[0].stats().entries
    with site.stalled():
        for connection in connections:
            connection.sendall(b"GET page\r\n" * 250)
    with ThreadPoolExecutor(CROWD) as pool:
        list(pool.map(read, connections))
    kept = site.nodes[0].stats().entries / before
    return site.judge({"entries kept": f"{kept:.0%}"}, kept >= 0.8)


def writes_at_once(site: Site) -> Row:
    allow_files(4 * CROWD)
    site.start_full_pod(2_000)
    stubs = [site.connect_grpc() for _ in range(CROWD)]
    request = cache_pb2.SetRequest(key="page", value=2 * PAGE)
    with site.stalled():
        calls = [stub.Set.future(request, timeout=TIMEOUT) for stub in stubs]
        time.sleep(1)
    return site.judge({"refused": f"{sum(call.exception() is not None for call in calls):,}"}, True)


def uploads_in_a_stall(site: Site) -> Row:
    """Adds the receive queues to the peak, as only version 2 of control groups does by itself."""
    site.start_full_pod(2_000)
    value = os.urandom(MiB)
    connections = [site.connect_redis(value) for _ in range(CROWD // 4)]
    commands = b"*3\r\n$3\r\nSET\r\n$4\r\npage\r\n$%d\r\n%b\r\n" % (len(value), value) * 3
    with ThreadPoolExecutor(len(connections)) as pool, site.stalled():
        for connection in connections:
            pool.submit(connection.sendall, commands)
        time.sleep(3)
        rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    queued = sum(int(row[4].partition(":")[2], 16) for row in rows if int(row[1][-4:], 16) == site.redis_port)
    return site.judge({"in receive queues, MiB": f"{queued / MiB:,.0f}"}, True, in_kernel=queued)


def uploads_to_replicate(site: Site) -> Row:
    """Each is read faster than it is forwarded and replicated."""

    def write(number: int) -> bool:
        with suppress(OSError):
            connection, key = connections[number], b"%04d" % number
            connection.sendall(b"*3\r\n$3\r\nSET\r\n$4\r\n%b\r\n$%d\r\n" % (key, MiB))
            connection.sendall(value)
            return connection.recv(100) == b"+OK\r\n"
        return False

    allow_files(4 * CROWD)
    site.start_full_pod(2_000, nodes=3)
    value = os.urandom(MiB) + b"\r\n"
    connections = [site.connect_redis(PAGE[:2_000]) for _ in range(CROWD // 2)]
    with ThreadPoolExecutor(len(connections)) as pool:
        written = sum(pool.map(write, range(len(connections))))
    return site.judge({"failed": str(len(connections) - written)}, True)


def fill_shares(site: Site, value_bytes: int, fraction: float = 0.73) -> int:
    """Writes that fraction of each share that never evicts. Returns how many writes were refused."""
    client, value, refused = site.redis(), os.urandom(value_bytes), 0
    for part in site.nodes[0].stats().parts:
        if part.policy == "noeviction":
            client.select(int(part.namespace.removeprefix("@db")))
            for number in range(int(fraction * part.max_bytes / value_bytes)):
                try:
                    client.set(str(number), value)
                except redis.ResponseError:
                    refused += 1
    return refused


def shares_return(site: Site) -> Row:
    """Large sessions and jobs take their shares back from small entries, which are the slowest to evict."""
    site.start_full_pod(100)
    size, began = peak_bytes(site.nodes[0].process.pid), time.monotonic()
    refused = fill_shares(site, MiB)
    figures = {"seconds": f"{time.monotonic() - began:.0f}", "refused": str(refused)}
    return site.judge(figures | {"size before, MiB": f"{size / MiB:,.0f}"}, not refused)


def run_greedy_script(client: redis.Redis) -> None:
    with suppress(redis.ResponseError):
        client.eval(GREEDY_SCRIPT, 0)


def first_script(site: Site) -> Row:
    site.start_full_pod(2_000)
    before = site.nodes[0].stats().entries
    run_greedy_script(site.redis())
    return site.judge({"entries kept": f"{site.nodes[0].stats().entries / before:.0%}"}, True)


def snapshot(site: Site) -> Row:
    site.start_full_pod(2_000)
    before = site.nodes[0].stats().entries
    site.nodes[0].snapshot()
    kept = site.nodes[0].stats().entries / before
    return site.judge({"entries kept": f"{kept:.0%}"}, kept >= 0.95)


def large_values_amid_holes(site: Site) -> Row:
    """Small entries are evicted in random order, so that large ones cannot use their memory.

    Sessions and jobs come first. Scripts take their reserve meanwhile, and unread replies half of theirs.
    """

    def run_scripts() -> None:
        client = site.redis()
        while not is_over.wait(1):
            run_greedy_script(client)

    def write(writer: int) -> None:
        client = site.redis()
        for number in range(full.bytes // MiB // 4):
            with suppress(redis.ResponseError):
                client.set(f"large:{writer}:{number}", value)

    site.start_full_pod(700)
    full, value, is_over = site.nodes[0].stats(), os.urandom(MiB), Event()
    keys = [f"fill:{batch}:{n}" for batch in range(full.sets // 715 + 1) for n in range(715)]
    Random(1).shuffle(keys)
    if site.present(keys) < full.entries // 2:
        raise BenchmarkImpossible("the entries have other keys")
    site.connect_redis(value).sendall(b"GET page\r\n" * 100)
    with ThreadPoolExecutor(5) as pool:
        scripts = pool.submit(run_scripts)
        try:
            refused = fill_shares(site, MiB)
            list(pool.map(write, range(4)))
        finally:
            is_over.set()
        scripts.result()
    return site.judge({"sessions and jobs refused": str(refused)}, not refused)


def peer_crashes(site: Site) -> Row:
    """The other two take over its sessions and jobs, and its part of the cache."""

    def kept(node: NodeProcess) -> int:
        return sum(part.entries for part in node.stats().parts if part.policy == "noeviction")

    site.start_full_pod(2_000, nodes=3)
    refused = fill_shares(site, 100_000, 0.7)
    entries, began = sum(map(kept, site.nodes)) // 2, time.monotonic()
    site.nodes.pop().kill()
    wait_until(lambda: all(kept(node) == entries for node in site.nodes), "both have all of them", 900)
    figures = {
        "sessions and jobs": f"{entries:,}",
        "with two copies after, s": f"{time.monotonic() - began:.0f}",
    }
    fill_up(site.cache, site.nodes, 2_000)
    return site.judge(figures | {"refused": str(refused)}, not refused)


def touches(site: Site) -> Row:
    async def touch() -> list[bool | BaseException]:
        async with Client(site.address, tls=site.tls(), timeout=TIMEOUT) as cache:
            return await asyncio.gather(*(cache.touch(key, 600) for _ in range(200)), return_exceptions=True)

    site.start(3, 64)
    [key] = site.fill("catalog", 1, 1_000_000)
    failed = sum(result is not True for result in asyncio.run(touch()))
    return site.judge({"failed": str(failed)}, not failed)


def forwarded_mget(site: Site) -> Row:
    site.start(3, 64)
    keys = site.fill("large", 30, 1_000_000)
    before = [memory_of(node.process.pid) for node in site.nodes]
    try:
        reply = f"{sum(map(bool, site.redis().mget(keys * 5)))} values"
    except redis.ResponseError as error:
        reply = str(error)[:50]
    peaks = [memory_of(node.process.pid, "VmHWM") for node in site.nodes]
    growth = max(peak - size for peak, size in zip(peaks, before, strict=True))
    figures = {"reply": reply, "largest growth, MiB": f"{growth / MiB:.0f}"}
    return site.judge(figures, growth <= MIN_BUFFER_BYTES)


def push(client: redis.Redis, key: str, kilobytes: int) -> None:
    for _ in range(kilobytes // 100):
        client.rpush(key, *(os.urandom(1_000) for _ in range(100)))


def copies(site: Site) -> Row:
    site.start(1, 64)
    keys, shop = site.fill("page", 2_000, 4_000), site.redis("shop")
    push(shop, "shop:{a}", 3_000)
    pipeline = shop.pipeline(transaction=False)
    for number in range(40):
        pipeline.copy("shop:{a}", f"shop:{{a}}{number}")
    pipeline.execute(raise_on_error=False)
    lost = len(keys) - site.present(keys)
    return site.judge({"entries that others lost": f"{lost:,}"}, not lost)


def full_node_stops(site: Site) -> Row:
    """Two of three nodes stop, so that at least one of them has held the list."""
    site.start(3, 24)
    older = site.fill("old", 8_000, 1_500)
    push(site.redis(), "jobs", 8_500)
    site.fill("new", 4_000, 1_500)
    for node in site.nodes[1:]:
        node.stop()
    left, pages = site.redis().llen("jobs"), site.present(older)
    figures = {"elements left of 8,500": f"{left:,}", "older pages left": f"{pages:,}"}
    return site.judge(figures, left == 8_500 or not pages)


def restart_amid_invalidations(site: Site) -> Row:
    async def invalidate(cache: Client) -> None:
        while not is_ready.is_set() and time.monotonic() < began + FLOOD_SECONDS:
            with suppress(CacheServiceError):
                await cache.invalidate_tag(*[f"{next(numbers):0128}" for _ in range(30)])

    async def flood() -> None:
        async with Client(site.address, tls=site.tls(), timeout=TIMEOUT) as cache:
            await asyncio.gather(*(invalidate(cache) for _ in range(8)))

    site.start(3, 16)
    site.fill("page", 8_000, 1_500)
    site.nodes[2].stop()
    numbers, is_ready, began = count(), Event(), time.monotonic()
    with ThreadPoolExecutor(1) as pool:
        flooding = pool.submit(asyncio.run, flood())
        site.nodes[2].restart()
        seconds = time.monotonic() - began
        is_ready.set()
        flooding.result()
    figures = {"tags": f"{next(numbers):,}", "ready after, s": f"{seconds:.1f}"}
    return site.judge(figures, seconds < FLOOD_SECONDS)


ROWS: dict[str, Callable[[Site], Row]] = {
    "TLS: an idle connection that has moved 100 kB": one_idle_connection,
    "TLS: 1,000 idle connections, 128 MiB": partial(idle_connections, 128, 1_000),
    "TLS: a full pod of 100 B values admits all the clients it can": partial(all_connections, 100),
    "TLS: a full pod of 2 kB values admits all the clients it can": partial(all_connections, 2_000),
    "TLS: a full pod gets 1,200 pipelines at once": pipelines_at_once,
    "TLS: a full pod gets 1,200 writes of 200 kB at once": writes_at_once,
    "TLS: a full pod stalls amid 300 uploads": uploads_in_a_stall,
    "TLS: a full pod replicates 600 uploads": uploads_to_replicate,
    "TLS: a full pod gets sessions and jobs": shares_return,
    "TLS: a full pod runs its first script": first_script,
    "TLS: a full pod writes a snapshot": snapshot,
    "TLS: a full pod gets large values amid holes": large_values_amid_holes,
    "TLS: a full pod loses a peer": peer_crashes,
    "TLS: 200 touches of 1 MB": touches,
    "TLS: a large MGET is forwarded": forwarded_mget,
    "TLS: 40 copies with a quota of 4 MiB": copies,
    "TLS: a full node stops": full_node_stops,
    "TLS: a restart amid invalidations": restart_amid_invalidations,
}
