"""Server processes, each on a host of its own."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import grpc

from cacheservice.client.cluster.placement import is_in_ring
from cacheservice.testing.processes import DEADLINE_SECONDS
from cacheservice.util.address import join_address
from cacheservice.v1.cluster_pb2 import DescribeRequest
from cacheservice.v1.cluster_pb2_grpc import ClusterServiceStub
from tests.e2e.network import OBSERVER, NetworkOfHosts

HTTP_PORT = 7800
REDIS_PORT = 7900
PROBE_SECONDS = 2
VOLUME_BYTES = 128 << 20


class Cluster:
    """A node for each host in `flags`, which logs to `folder`. The hosts `spares` are for nodes that join.

    `clock_offsets` are the seconds by which the wall clocks of hosts are ahead.
    """

    def __init__(
        self, folder: Path, flags: Mapping[int, Sequence[str]], clock_offsets: Mapping[int, int]
    ) -> None:
        self.hosts = list(flags)
        self.spares = [len(flags) + 1, len(flags) + 2]
        self.network = NetworkOfHosts(self.spares[-1])
        self.addresses = [self.network.address(host) for host in self.hosts]
        self.admits_clients = True
        self._folder = folder
        self._flags = {**flags, **dict.fromkeys(self.spares, flags[1])}
        self._clock_offsets = clock_offsets
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._volumes: dict[int, Path] = {}

    def mount_volumes(self) -> None:
        """Gives each node a small file system as its data folder."""
        for host in self.hosts:
            volume = (self._folder / f"volume{host}").absolute()
            volume.mkdir()
            subprocess.run(("mount", "-t", "tmpfs", "-o", f"size={VOLUME_BYTES}", "none", volume), check=True)
            self._volumes[host] = volume
            self._flags[host] = (*self._flags[host], "--data-dir", str(volume / "data"))

    @contextmanager
    def full_disks(self, *hosts: int) -> Iterator[None]:
        fillers = [self._volumes[host] / "filler" for host in hosts]
        for filler in fillers:
            with filler.open("wb", buffering=0) as file, suppress(OSError):
                while True:
                    file.write(bytes(1 << 20))
        yield
        for filler in fillers:
            filler.unlink()

    async def form(self) -> None:
        """Starts all nodes, and waits until they serve."""
        self.start(*self.hosts)
        await self.wait_ready(*self.hosts)

    async def primaries(self) -> list[int]:
        """Returns the hosts that are the primary of some keys."""
        return self.hosts

    def others(self, host: int) -> list[int]:
        return [other for other in self.hosts if other != host]

    @property
    def running(self) -> list[int]:
        """The hosts whose nodes were started, and not stopped."""
        return sorted(self._processes)

    def start(self, *hosts: int) -> None:
        for host in hosts:
            self._processes[host] = self.spawn(host, self._command(host), f"n{host}.log")

    def spawn(self, host: int, command: Sequence[str], log_name: str) -> subprocess.Popen[bytes]:
        """Starts a program on a host."""
        with (self._folder / log_name).open("ab") as log:
            return subprocess.Popen(
                ["ip", "netns", "exec", self.network.namespace(host), *command],
                stdout=log,
                stderr=log,
                env=os.environ | _clock_variables(self._clock_offsets.get(host, 0)),
                cwd=self._folder,
                start_new_session=True,
            )

    def send(self, number: signal.Signals, host: int) -> None:
        """Signals a node with its workers. SIGTERM goes to the node alone, which stops them itself."""
        process = self._processes[host]
        if process.poll() is not None:
            raise RuntimeError(f"n{host} has exited with status {process.returncode}")
        if number == signal.SIGTERM:
            process.terminate()
        else:
            _signal_with_workers(process.pid, number)

    async def stop(self, number: signal.Signals, *hosts: int) -> None:
        for host in hosts:
            self.send(number, host)
        for host in hosts:
            await asyncio.to_thread(self._processes[host].wait, DEADLINE_SECONDS)
            del self._processes[host]

    async def power_off(self, *hosts: int) -> None:
        """Ends the nodes at the same moment, and sends nobody a FIN or a reset."""
        for host in hosts:
            self.send(signal.SIGSTOP, host)
        for host in hosts:
            await asyncio.to_thread(self.network.cut, host, [*self.others(host), *self.spares, OBSERVER])
        await self.stop(signal.SIGKILL, *hosts)

    async def power_on(self, *hosts: int) -> None:
        for host in hosts:
            await asyncio.to_thread(self.network.reboot, host)
        self.start(*hosts)

    async def is_ready(self, host: int) -> bool:
        """Asks a node, as a readiness probe does."""
        try:
            return await asyncio.wait_for(self._is_ready(host), PROBE_SECONDS)
        except OSError:
            return False

    async def is_one_ring(self, hosts: Sequence[int]) -> bool:
        """Whether each of the nodes has exactly these nodes in its ring."""
        try:
            rings = [await asyncio.to_thread(self._ring, host) for host in hosts]
        except grpc.RpcError:
            return False
        return all(ring == {f"n{host}" for host in hosts} for ring in rings)

    def redis_address(self, host: int) -> tuple[str, int]:
        return self.network.ip(host), REDIS_PORT

    async def wait_ready(self, *hosts: int) -> None:
        async with asyncio.timeout(DEADLINE_SECONDS):
            await asyncio.gather(*map(self._poll_ready, hosts))

    def close(self) -> None:
        for process in self._processes.values():
            if process.poll() is None:
                _signal_with_workers(process.pid, signal.SIGKILL)
            process.wait()
        self.network.close()
        for volume in self._volumes.values():
            subprocess.run(("umount", volume), check=True)

    def _command(self, host: int) -> list[str]:
        return [
            *(sys.executable, "-m", "cacheservice", "serve", "--node-id", f"n{host}"),
            *("--listen", self.network.address(host), "--seeds", ",".join(self.addresses)),
            *("--http-listen", f"{self.network.ip(host)}:{HTTP_PORT}", "--max-memory", "64MiB"),
            *("--redis-listen", join_address(*self.redis_address(host)), "--redis-placement", "spread"),
            *self._flags[host],
        ]

    async def _poll_ready(self, host: int) -> None:
        while (status := self._processes[host].poll()) is None:
            if await self.is_ready(host):
                return
            await asyncio.sleep(0.1)
        raise RuntimeError(f"n{host} has exited with status {status}")

    def _ring(self, host: int) -> set[str]:
        with grpc.insecure_channel(self.network.address(host), [("grpc.enable_http_proxy", 0)]) as channel:
            topology = ClusterServiceStub(channel).Describe(DescribeRequest(), timeout=PROBE_SECONDS).topology
        return {member.node_id for member in topology.members if is_in_ring(member)}

    async def _is_ready(self, host: int) -> bool:
        reader, writer = await asyncio.open_connection(self.network.ip(host), HTTP_PORT)
        with closing(writer):
            writer.write(b"GET /readyz HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n")
            return b" 200" in await reader.readline()


def _signal_with_workers(pid: int, number: signal.Signals) -> None:
    """Workers are not in their parent's process group, and would drain if it alone were killed."""
    workers = subprocess.run(("pgrep", "--parent", str(pid)), capture_output=True, check=False).stdout.split()
    for each in (*map(int, workers), pid):
        with suppress(ProcessLookupError):
            os.kill(each, number)


def _clock_variables(offset: int) -> dict[str, str]:
    if not offset:
        return {}
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        raise RuntimeError("clock skew needs Debian's package libfaketime")
    return {
        "LD_PRELOAD": str(library),
        "FAKETIME": f"{offset:+}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
    }
