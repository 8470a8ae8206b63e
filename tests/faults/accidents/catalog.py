"""The accidents, and what each may cost."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from signal import SIGKILL, SIGTERM

from tests.faults.cluster import Cluster
from tests.faults.scenarios import pause

Course = Callable[[Cluster], Awaitable[None]]
"""What happens to the machines. Returns when nothing more does, and the cluster is left to heal."""

ABSENCE_SECONDS = 22
"""How long vanished machines stay away: until the survivors have begun to serve as a minority."""
NETWORK_DOWN_SECONDS = 45


def vanish(*hosts: int) -> Course:
    async def course(cluster: Cluster) -> None:
        await cluster.power_off(*hosts)
        await asyncio.sleep(ABSENCE_SECONDS)

    return course


def replace(*hosts: int) -> Course:
    """The new nodes have other ids and addresses, and the same seeds."""

    async def course(cluster: Cluster) -> None:
        await vanish(*hosts)(cluster)
        cluster.start(*cluster.spares[: len(hosts)])

    return course


def reboot(*hosts: int) -> Course:
    async def course(cluster: Cluster) -> None:
        await vanish(*hosts)(cluster)
        await cluster.power_on(*hosts)

    return course


async def kill_two(cluster: Cluster) -> None:
    await cluster.stop(SIGKILL, 2, 3)


async def restart_beside_dead_seed(cluster: Cluster) -> None:
    await cluster.power_off(3)
    await asyncio.sleep(12)  # Time to declare it dead.
    await cluster.stop(SIGTERM, 1, 2)
    cluster.start(1, 2)


async def switch_off(cluster: Cluster) -> None:
    await asyncio.to_thread(cluster.network.switch_off)
    await asyncio.sleep(NETWORK_DOWN_SECONDS)
    await asyncio.to_thread(cluster.network.heal, 1)


async def switch_off_with_local_clients(cluster: Cluster) -> None:
    """Each node still has a client that writes, so each begins to serve by itself."""
    with ExitStack() as stack:
        clients = []
        for host in cluster.hosts:
            ip, port = cluster.redis_address(host)
            command = f"redis-cli -h {ip} -p {port} -r -1 -i 0.2 set local:{host} value".split()
            clients.append(stack.enter_context(cluster.spawn(host, command, f"client{host}.log")))
            stack.callback(clients[-1].kill)
        await switch_off(cluster)
        if any(client.poll() is not None for client in clients):
            raise RuntimeError("a local client has exited")


async def lose_large_packets(cluster: Cluster) -> None:
    await asyncio.to_thread(cluster.network.lose_large_packets, 3)
    await asyncio.sleep(30)
    await asyncio.to_thread(cluster.network.heal, 3)


async def stall_each(cluster: Cluster) -> None:
    """Each node pauses for 0.7 s after about every 2 s, regardless of the others."""
    deadline = time.monotonic() + 25

    async def stall(host: int) -> None:
        chance = random.Random(host)
        await asyncio.sleep(chance.uniform(0, 2))
        while time.monotonic() < deadline:
            await pause(0.7)(cluster, host)
            await asyncio.sleep(chance.uniform(1.4, 2.6))

    await asyncio.gather(*map(stall, cluster.hosts))


@dataclass(frozen=True)
class Accident:
    title: str
    course: Course
    max_seconds: int
    """Bound on the seconds in which most probes fail."""
    min_kept_percent: int
    max_failed_probes: int | None = None
    """By default, as many as are made in `max_seconds` and one second more."""
    regions: tuple[tuple[int, ...], ...] = ((1, 2, 3),)
    """The hosts of each region. The clients call the first."""
    has_zones: bool = False
    """Whether the odd hosts are in one zone, and the even ones in another."""
    timeout_seconds: float = 1
    """Time limit of each call of a client."""


TWO_REGIONS = ((1, 2), (3, 4, 5))
RECONNECTING_SECONDS = 2

ACCIDENTS = {
    "two-vanish": Accident("two of three machines vanish", vanish(2, 3), 25, 60),
    "two-replaced": Accident("two of three vanish, and are replaced", replace(2, 3), 25, 60),
    "two-reboot": Accident("two of three vanish, and reboot", reboot(2, 3), 25, 60),
    "two-killed": Accident("two of three processes are killed", kill_two, 5, 60),
    "half-reboots": Accident("one of two vanishes, and returns", reboot(2), 5, 99, regions=((1, 2),)),
    "zone-reboots": Accident(
        "a zone with two of four vanishes, and returns",
        reboot(2, 4),
        5,
        99,
        regions=((1, 2, 3, 4),),
        has_zones=True,
    ),
    "dead-seed": Accident("one of three is dead, and the others restart", restart_beside_dead_seed, 15, 0),
    "network-down": Accident(
        f"the network is down for {NETWORK_DOWN_SECONDS} s",
        switch_off,
        NETWORK_DOWN_SECONDS + RECONNECTING_SECONDS,
        99,
    ),
    "network-down-local": Accident(
        "the network is down, with a client on each machine",
        switch_off_with_local_clients,
        NETWORK_DOWN_SECONDS + RECONNECTING_SECONDS,
        99,
    ),
    "region-two-reboot": Accident(
        "two of three reboot in another region", reboot(4, 5), 0, 99, regions=TWO_REGIONS
    ),
    "region-reboots": Accident("all of another region reboots", reboot(3, 4, 5), 0, 99, regions=TWO_REGIONS),
    "large-packets": Accident("large packets to one node are lost for 30 s", lose_large_packets, 8, 99),
    "stalls": Accident(
        "each node stalls for 0.7 s now and then", stall_each, 0, 99, max_failed_probes=0, timeout_seconds=2
    ),
}
