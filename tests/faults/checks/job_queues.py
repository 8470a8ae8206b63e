"""Jobs of Celery and Dramatiq that are lost or run twice while nodes are killed, beside Valkey with Sentinel.

    python -m tests.faults.checks.job_queues [--libraries celery dramatiq] [--servers cacheservice valkey]

Both have three nodes, and write each change to the disk before they acknowledge it. Every 20 seconds one node
is killed, the primary first and then the others in turn, and started again after 5 seconds. A job is lost if
it was accepted, and has not run although new workers have had the time to redeliver it.
"""

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing, suppress
from dataclasses import asdict, dataclass, field
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import redis

from cacheservice.client.cluster.placement import ring_of
from cacheservice.testing import ProcessCluster, wait_until
from cacheservice.testing.processes import free_port
from cacheservice.testing.reaper import doomed_group
from tests.programs import ROOT

KILL_SECONDS = 20
DOWN_SECONDS = 5
REDELIVERY_SECONDS = 5
"""After this time, the libraries give an unacknowledged job to another worker."""
QUIET_SECONDS = 20
"""A run ends when no job has run for this long."""
MASTER = "jobs"
WORKERS = 2
VALKEY_SERVER = shutil.which("valkey-server") or str(ROOT / ".tools/valkey/bin/valkey-server")
_APP = "tests.faults.checks.job_queue_app"
_WORKER_COMMANDS = {
    "celery": ("celery", "--app", _APP, "worker", "--concurrency", "2", "--hostname", "{name}"),
    "dramatiq": ("dramatiq", _APP, "--processes", "1", "--threads", "2"),
}


@dataclass(frozen=True)
class Setup:
    """What the application needs to know. It connects to `url`, or else asks the `sentinels`."""

    library: str
    jobs: int
    rate: float
    done: str
    url: str = ""
    sentinels: list[int] = field(default_factory=list)


class Nodes:
    """Three nodes behind a load balancer that skips those which refuse connections."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self.address: dict[str, str] = {}
        self._cluster = cluster
        self._order = ring_of(cluster.nodes[0].topology()).owners("@db15:", 3)
        self._ports = {node.node_id: _port(node.redis_url) for node in cluster.nodes}
        self._turns = count()

    @classmethod
    @asynccontextmanager
    async def running(cls, folder: Path) -> AsyncIterator[Nodes]:
        with ProcessCluster(
            3,
            folder=folder,
            data_dir=folder,
            redis_listen="127.0.0.1:0",
            redis_scripts=True,
            namespaces={"@db15": {"colocate": True, "journal": "write", "share": 0.5}},
        ) as cluster:
            nodes = cls(cluster)
            with closing(await asyncio.start_server(nodes._relay, "127.0.0.1", 0)) as balancer:
                nodes.address = {"url": f"redis://127.0.0.1:{balancer.sockets[0].getsockname()[1]}/15"}
                yield nodes

    def crash(self, turn: int) -> None:
        node = self._cluster[self._order[turn % 3]]
        node.kill()
        time.sleep(DOWN_SECONDS)
        node.restart()
        self._ports[node.node_id] = _port(node.redis_url)

    async def _relay(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with closing(client), suppress(asyncio.CancelledError):
            for _ in self._order:
                with suppress(ConnectionError):
                    port = self._ports[self._order[next(self._turns) % 3]]
                    replies, node = await asyncio.open_connection("127.0.0.1", port)
                    await asyncio.gather(_copy(requests, node), _copy(replies, client))
                    return


async def _copy(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
    with closing(target), suppress(ConnectionError):
        while (data := await source.read(65_536)) and not target.is_closing():
            target.write(data)


def _port(url: str) -> int:
    return int(url.rpartition(":")[2])


class Valkeys:
    """A master and two replicas. Each has a Sentinel, which is killed with it."""

    def __init__(self, folder: Path) -> None:
        first = free_port(6)
        ports = list(range(first, first + 6))
        self.address = {"sentinels": ports[3:]}
        self._folder = folder
        self._ports = ports[:3]
        self._sentinels = redis.Sentinel([("127.0.0.1", port) for port in ports[3:]])
        self._processes: dict[int, list[subprocess.Popen[bytes]]] = {}
        for port in self._ports:
            (folder / str(port)).mkdir()
            (folder / str(port) / "server.conf").write_text(
                f"port {port}\nbind 127.0.0.1\nappendonly yes\nappendfsync always\n"
                + ("" if port == ports[0] else f"replicaof 127.0.0.1 {ports[0]}\n")
            )
            (folder / str(port) / "sentinel.conf").write_text(
                f"port {port + 3}\nbind 127.0.0.1\nsentinel monitor {MASTER} 127.0.0.1 {ports[0]} 2\n"
                f"sentinel down-after-milliseconds {MASTER} 2000\nsentinel failover-timeout {MASTER} 5000\n"
            )

    @classmethod
    @asynccontextmanager
    async def running(cls, folder: Path) -> AsyncIterator[Valkeys]:
        valkeys = cls(folder)
        try:
            for port in valkeys._ports:
                valkeys._start(port)
            wait_until(valkeys._is_formed, "each Sentinel knows the replicas and the other Sentinels")
            yield valkeys
        finally:
            for port in list(valkeys._processes):
                valkeys._kill(port)

    def crash(self, turn: int) -> None:
        _, master = self._sentinels.discover_master(MASTER)
        port = sorted(self._ports, key=lambda port: port != master)[turn % 3]
        self._kill(port)
        time.sleep(DOWN_SECONDS)
        self._start(port)

    def _is_formed(self) -> bool:
        with suppress(redis.RedisError):
            states = [sentinel.sentinel_master(MASTER) for sentinel in self._sentinels.sentinels]
            return all(state["num-slaves"] == state["num-other-sentinels"] == 2 for state in states)
        return False

    def _start(self, port: int) -> None:
        self._processes[port] = [
            subprocess.Popen(
                [VALKEY_SERVER, *arguments],
                cwd=self._folder / str(port),
                stdout=subprocess.DEVNULL,
                process_group=doomed_group(),
            )
            for arguments in (["server.conf"], ["sentinel.conf", "--sentinel"])
        ]

    def _kill(self, port: int) -> None:
        for process in self._processes.pop(port):
            process.kill()
            process.wait()


SERVERS = {"cacheservice": Nodes, "valkey": Valkeys}


class Application:
    """The processes of `job_queue_app`, which log to one file."""

    def __init__(self, setup: Setup, log: Path) -> None:
        self.worker_exits = 0
        self._setup = setup
        self._log = log
        self._names = (f"worker{number}" for number in count())
        self._workers = [self._start_worker() for _ in range(WORKERS)]
        self.producer = self._start(_APP)

    def runs(self) -> Counter[str]:
        return Counter(Path(self._setup.done).read_text().split())

    async def supervise(self) -> None:
        """Replaces the workers that exit, as systemd or Kubernetes would."""
        while True:
            await asyncio.sleep(1)
            for index, worker in enumerate(self._workers):
                if worker.poll() is not None:
                    self.worker_exits += 1
                    self._workers[index] = self._start_worker()

    async def drain(self, seconds: float) -> None:
        """Waits until no job has run for `seconds`."""
        before = -1
        while (total := self.runs().total()) > before:
            before = total
            await asyncio.sleep(seconds)

    async def replace_workers(self) -> None:
        """Dramatiq redelivers a job only when the worker that has fetched it is gone."""
        old, self._workers = self._workers, [self._start_worker() for _ in range(WORKERS)]
        await _stop(old)

    async def aclose(self) -> None:
        await _stop([self.producer, *self._workers])

    def _start_worker(self) -> subprocess.Popen[bytes]:
        name = next(self._names)
        return self._start(*(word.format(name=name) for word in _WORKER_COMMANDS[self._setup.library]))

    def _start(self, *command: str) -> subprocess.Popen[bytes]:
        environment = os.environ | {"JOB_QUEUE": json.dumps(asdict(self._setup))}
        with self._log.open("ab") as log:
            return subprocess.Popen(
                [sys.executable, "-m", *command],
                env=environment,
                stdout=log,
                stderr=log,
                process_group=doomed_group(),
            )


async def _stop(processes: list[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.terminate()
    for process in processes:
        await asyncio.to_thread(process.wait, 60)


async def measure(library: str, server: str, jobs: int, rate: float, folder: Path) -> None:
    done, log = folder / "done", folder / "application.log"
    done.touch()
    async with SERVERS[server].running(folder) as servers:
        setup = Setup(library, jobs, rate, str(done), **servers.address)
        async with aclosing(Application(setup, log)) as app:
            supervisor = asyncio.create_task(app.supervise())
            await asyncio.to_thread(wait_until, app.runs, "a job has run")
            first_kill, earlier = time.monotonic() + KILL_SECONDS / 2, 0
            for kills in count():
                await asyncio.sleep(first_kill + kills * KILL_SECONDS - time.monotonic())
                so_far = len(app.runs())
                if app.producer.poll() is not None and (so_far > 0.99 * jobs or so_far == earlier):
                    break
                earlier = so_far
                await asyncio.to_thread(servers.crash, kills)
            if app.producer.returncode:
                raise RuntimeError(f"the producer has failed:\n{log.read_text()[-2_000:]}")
            await app.drain(REDELIVERY_SECONDS)
            await app.replace_workers()
            await app.drain(QUIET_SECONDS)
            supervisor.cancel()
            runs = app.runs()
    twice = sum(times > 1 for times in runs.values())
    print(
        f"{library} on {server}: of {jobs:,} jobs, {jobs - len(runs)} lost and {twice} run twice;"
        f" {kills} nodes killed, {app.worker_exits} workers exited"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--libraries", nargs="+", choices=_WORKER_COMMANDS, default=list(_WORKER_COMMANDS))
    parser.add_argument("--servers", nargs="+", choices=SERVERS, default=list(SERVERS))
    parser.add_argument("--jobs", type=int, default=10_000)
    parser.add_argument("--rate", type=float, default=125, help="jobs a second")
    parser.add_argument("--logs", type=Path, help="a new folder in which to keep the logs")
    options = parser.parse_args()
    if missing := [each for each in options.libraries if find_spec(each) is None]:
        parser.error(f"{missing[0]} is missing: install the dependency group `benchmark`")
    if "valkey" in options.servers and not shutil.which(VALKEY_SERVER):
        parser.error("valkey-server is missing: run `make tools`")
    with TemporaryDirectory() as temporary:
        for library in options.libraries:
            for server in options.servers:
                folder = (options.logs or Path(temporary)).resolve() / f"{library}-{server}"
                folder.mkdir(parents=True)
                asyncio.run(measure(library, server, options.jobs, options.rate, folder))


if __name__ == "__main__":
    main()
