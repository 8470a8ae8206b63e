"""The faults, and the clusters that they hit."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from itertools import cycle
from pathlib import Path
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM, Signals

from tests.e2e.network import OBSERVER
from tests.faults.cluster import Cluster

Fault = Callable[[Cluster, int], Awaitable[None]]
"""Hits a host, and returns as soon as the fault has ended."""


def restart(number: Signals, down_seconds: float = 1) -> Fault:
    async def fault(cluster: Cluster, host: int) -> None:
        await cluster.stop(number, host)
        await asyncio.sleep(down_seconds)
        cluster.start(host)
        await cluster.wait_ready(host)

    return fault


def restart_all(number: Signals, *, one_survives: bool = False, clients_wait: bool = False) -> Fault:
    """Stops the nodes at once, and starts them in random order."""

    async def fault(cluster: Cluster, host: int) -> None:
        hosts = cluster.others(host) if one_survives else cluster.hosts
        await cluster.stop(number, *hosts)
        cluster.admits_clients = not clients_wait
        if one_survives:
            await asyncio.sleep(12)  # Time to declare the others dead.
        for stopped in random.sample(hosts, len(hosts)):
            await asyncio.sleep(random.uniform(0, 1.5))
            cluster.start(stopped)
        await cluster.wait_ready(*hosts)
        cluster.admits_clients = True

    return fault


async def join_and_leave(cluster: Cluster, _host: int) -> None:
    spare = cluster.spares[0]
    cluster.start(spare)
    await cluster.wait_ready(spare)
    await asyncio.sleep(1)
    await cluster.stop(SIGTERM, spare)


def pause(seconds: float) -> Fault:
    async def fault(cluster: Cluster, host: int) -> None:
        cluster.send(SIGSTOP, host)
        await asyncio.sleep(seconds)
        cluster.send(SIGCONT, host)

    return fault


def in_turn(*faults: Fault) -> Fault:
    """Returns a fault that is the next of these each time."""
    turns = cycle(faults)
    return lambda cluster, host: next(turns)(cluster, host)


def fill_disks(count: int, seconds: float, then: Fault | None = None) -> Fault:
    """Fills the disks of `count` hosts. After `seconds`, the fault `then` hits the first of them."""

    async def fault(cluster: Cluster, host: int) -> None:
        with cluster.full_disks(*[host, *cluster.others(host)][:count]):
            await asyncio.sleep(seconds)
            if then:
                await then(cluster, host)

    return fault


def drop_packets(add_rules: Callable[[Cluster, int], None], seconds: float) -> Fault:
    async def fault(cluster: Cluster, host: int) -> None:
        await asyncio.to_thread(add_rules, cluster, host)
        await asyncio.sleep(seconds)
        await asyncio.to_thread(cluster.network.heal, host)

    return fault


def start_behind_partition(seconds: float) -> Fault:
    async def fault(cluster: Cluster, host: int) -> None:
        await cluster.stop(SIGKILL, host)
        await asyncio.to_thread(partition, cluster, host)
        cluster.start(host)
        await asyncio.sleep(seconds)
        await asyncio.to_thread(cluster.network.heal, host)

    return fault


async def start_beside_isolated(cluster: Cluster, host: int) -> None:
    """A new node joins one that serves as a minority. They are then as many as the others."""
    spare = cluster.spares[0]
    await asyncio.to_thread(cluster.network.part, [host, spare], cluster.others(host))
    await asyncio.sleep(20)
    cluster.start(spare)
    await asyncio.sleep(25)
    await asyncio.to_thread(cluster.network.heal, host)


def unplug(cluster: Cluster, host: int) -> None:
    cluster.network.cut(host, [*cluster.others(host), OBSERVER])


def partition(cluster: Cluster, host: int) -> None:
    cluster.network.cut(host, cluster.others(host))


def firewall(cluster: Cluster, host: int) -> None:
    cluster.network.reject(host, cluster.others(host))


def one_link(cluster: Cluster, host: int) -> None:
    cluster.network.cut(host, [random.choice(cluster.others(host))])


def one_way(cluster: Cluster, host: int) -> None:
    cluster.network.block_calls(host, cluster.others(host))


MINORITY_CLIENT = 2
"""The client that calls only host 1 in a scenario that has sides."""


@dataclass(frozen=True)
class Scenario:
    """A fault that hits one host after the other, with `rest_seconds` in between."""

    fault: Fault | None
    rest_seconds: float = 2
    flags: tuple[str, ...] = ()
    host_flags: Mapping[int, tuple[str, ...]] = field(default_factory=dict)
    clock_offsets: Mapping[int, int] = field(default_factory=dict)
    hosts: int = 3
    ballast: int = 0
    """Number of unused entries, which make a handoff take a while."""
    is_full: bool = False
    """Whether a client keeps the memory of the nodes full, so that any key may be evicted."""
    has_volumes: bool = False
    """Whether each node has a file system of its own, which a fault can fill."""
    is_partition: bool = False
    """Whether the fault separates the nodes while clients reach both sides."""
    has_sides: bool = False
    """Whether each fault hits host 1, which MINORITY_CLIENT alone calls. The others call the other hosts."""
    minority_seconds: float = 15
    """How long a partition must last before a side without a majority may serve everything."""
    cuts_off: bool = False
    """Whether the fault is no partition, but keeps a running node from hearing of its exclusion."""
    keeps_majority: bool = True
    loses_writes: bool = False
    """Whether all holders of a key crash without a journal, so that only promise 1 applies."""

    @property
    def has_journal(self) -> bool:
        return "--journal" in self.flags

    @property
    def has_filler(self) -> bool:
        return self.is_full or "--config" in self.flags

    @property
    def has_halves(self) -> bool:
        """Whether both sides serve reads and plain writes as soon as a partition begins."""
        return self.is_partition and self.hosts == 2 and not self.has_min_members

    @property
    def has_min_members(self) -> bool:
        return "--min-members" in self.flags

    @property
    def compresses(self) -> bool:
        return any("--compression" in flags for flags in (self.flags, *self.host_flags.values()))

    def flags_by_host(self, *, strict: bool) -> dict[int, tuple[str, ...]]:
        """Returns the flags of each node. Strict consistency needs three failure domains."""
        count = max(self.hosts, 3) if strict else self.hosts
        common = (*self.flags, "--consistency", "strict") if strict else self.flags
        return {host: common + self.host_flags.get(host, ()) for host in range(1, count + 1)}


COMPRESSION = ("--compression", "dictionary")
SNAPSHOTS = ("--data-dir", "data", *COMPRESSION)
JOURNAL = (*SNAPSHOTS, "--journal", "write", "--snapshot-seconds", "5")
VOLUMES = ("--journal", "write", "--snapshot-seconds", "5", "--warmup-timeout-seconds", "5")
"""A node that starts with a full disk reports ready only after the warmup timeout."""
FULL_CACHE = ("--config", str(Path(__file__).with_name("full_cache.toml")))
SKEW = {1: 20, 2: -20}

SCENARIOS = {
    "none": Scenario(None),
    "kill": Scenario(restart(SIGKILL)),
    "kill-long": Scenario(restart(SIGKILL, 10), flags=FULL_CACHE),
    "term": Scenario(restart(SIGTERM), flags=FULL_CACHE),
    "term-large": Scenario(restart(SIGTERM), 10, ballast=150_000),
    "term-volume": Scenario(restart(SIGTERM), flags=SNAPSHOTS),
    "term-volume-full": Scenario(restart(SIGTERM), flags=SNAPSHOTS + FULL_CACHE),
    "join-leave": Scenario(join_and_leave, flags=FULL_CACHE),
    "pause-0.8": Scenario(pause(0.8), 3),
    "pause-3": Scenario(pause(3), 4),
    "pause-12": Scenario(pause(12), 6, FULL_CACHE),
    "pause-12-large": Scenario(pause(12), 6, ("--handoff-rate", "512KiB"), ballast=50_000),
    "pause-60": Scenario(pause(60), 10, hosts=5),
    "unplug-2": Scenario(drop_packets(unplug, 2), 4, cuts_off=True),
    "unplug-12": Scenario(drop_packets(unplug, 12), 8, FULL_CACHE, cuts_off=True),
    "unplug-45": Scenario(drop_packets(unplug, 45), 15, has_sides=True, cuts_off=True),
    "partition-4": Scenario(drop_packets(partition, 4), 6, is_partition=True),
    "partition": Scenario(drop_packets(partition, 12), 8, is_partition=True),
    "partition-45": Scenario(drop_packets(partition, 45), 15, FULL_CACHE, is_partition=True),
    "partition-minority": Scenario(drop_packets(partition, 30), 15, is_partition=True, has_sides=True),
    "partition-min2": Scenario(
        drop_packets(partition, 30), 15, ("--min-members", "2"), is_partition=True, has_sides=True
    ),
    "partition-halves": Scenario(drop_packets(partition, 12), 8, hosts=2, is_partition=True),
    "partition-halves-30": Scenario(drop_packets(partition, 30), 15, hosts=2, is_partition=True),
    "firewall": Scenario(drop_packets(firewall, 12), 8, is_partition=True, has_sides=True),
    "start-beside-isolated": Scenario(start_beside_isolated, 15, is_partition=True, has_sides=True),
    "start-behind-partition": Scenario(
        start_behind_partition(25), 15, is_partition=True, has_sides=True, minority_seconds=5
    ),
    "one-link": Scenario(drop_packets(one_link, 10), 5, FULL_CACHE, cuts_off=True),
    "one-way": Scenario(drop_packets(one_way, 10), 6, cuts_off=True),
    "skew": Scenario(None, clock_offsets=SKEW),
    "skew-kill": Scenario(restart(SIGKILL), clock_offsets=SKEW),
    "kill-journal": Scenario(restart(SIGKILL), flags=JOURNAL + FULL_CACHE),
    "two-kill-journal": Scenario(
        restart_all(SIGKILL, one_survives=True), 5, JOURNAL + FULL_CACHE, keeps_majority=False
    ),
    "all-kill-journal": Scenario(restart_all(SIGKILL), 5, JOURNAL, keeps_majority=False),
    "all-kill-journal-waiting": Scenario(
        restart_all(SIGKILL, clients_wait=True), 8, JOURNAL, keeps_majority=False
    ),
    "all-term-snapshot": Scenario(restart_all(SIGTERM), 5, SNAPSHOTS + FULL_CACHE, keeps_majority=False),
    "all-kill-snapshot": Scenario(
        restart_all(SIGKILL),
        8,
        (*SNAPSHOTS, "--snapshot-seconds", "3"),
        keeps_majority=False,
        loses_writes=True,
    ),
    "disk-full": Scenario(fill_disks(1, 20), 6, VOLUMES, has_volumes=True),
    "disk-full-term": Scenario(fill_disks(1, 3, restart(SIGTERM)), 6, VOLUMES, has_volumes=True),
    "disk-full-all-kill": Scenario(
        fill_disks(1, 3, restart_all(SIGKILL)), 6, VOLUMES, has_volumes=True, keeps_majority=False
    ),
    "two-disks-full-kill": Scenario(
        fill_disks(2, 3, restart(SIGKILL)), 6, VOLUMES, has_volumes=True, keeps_majority=False
    ),
    "mixed-term": Scenario(
        restart(SIGTERM),
        host_flags={1: COMPRESSION, 2: (*COMPRESSION, "--replication-factor", "3"), 3: ("--vnodes", "64")},
    ),
    "full-kill": Scenario(restart(SIGKILL), flags=("--max-memory", "8MiB", *COMPRESSION), is_full=True),
    "full-pause": Scenario(pause(4), 4, ("--max-memory", "4MiB", *COMPRESSION), is_full=True),
    "workers-kill": Scenario(restart(SIGKILL), 3, ("--workers", "2", *COMPRESSION), hosts=2),
    "workers-24": Scenario(
        in_turn(pause(3), restart(SIGKILL), restart(SIGTERM)),
        8,
        ("--workers", "4", "--data-dir", "data"),
        hosts=6,
        ballast=100_000,
    ),
}
