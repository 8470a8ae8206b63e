"""The consistency stories: rounds of faults under load, by kind and seed."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.rebalancing.hinted_handoff import HintedHandoff
from cacheservice.node.succession import flushes
from tests.simulation.full_memory import FullMemory, full_namespaces, full_shares
from tests.simulation.history import (
    Call,
    Violation,
    check_linearizable,
    check_no_resurrection,
    check_one_loader,
    check_shared_values,
)
from tests.simulation.nemesis import Nemesis
from tests.simulation.virtual_time import now
from tests.simulation.workload import CACHED, LargeWorkload, TransactionWorkload, Workload
from tests.simulation.world import SimNode, World
from tests.unit.node.collections.tiny import tiny_sizes

NODES = (3, 5, 3, 7, 4, 5, 3, 2)
SHORT_SECONDS = (0.3, 0.5, 0.8, 0.8, 1.2, 2)
"""Durations of faults that end before gossip declares a node dead."""
FAULT_SECONDS = (*SHORT_SECONDS, 4, 7, 12)
STORY_SECONDS = 10
"""No round of faults begins later."""
FAILOVER_SECONDS = 10
LOST_REQUEST_SECONDS = 2
"""Time for which a lost request holds up its connection. A failover may follow, after the fault has ended."""
FLUSH_MS = 5_000
"""Duration of the gradual flush after a merge."""
RECOVERY_SECONDS = 25
LARGE_ENTRIES = 200_000
"""What a large node stands for: a handoff takes 4 s, and a silent node is awaited for 8 s."""
RESTART_MS = 10_000


class Story:
    """Rounds of faults under load. After each round, the cluster must become whole and serve again."""

    def __init__(self, kind: Kind, seed: int) -> None:
        self._kind = kind
        self._random = random = Random(f"{kind.round.__name__} {seed}")
        policy = NamespacePolicy(is_strict=kind.is_strict, journal=kind.journal)
        is_full = kind.is_full if kind.is_full is not None else seed % 3 == 1 and not kind.is_strict
        self.world = World(
            seed,
            0,
            virtual_nodes=8,
            max_skew_ms=random.choice((0, 500, 5_000, 3_600_000)),
            max_bytes=kind.max_bytes,
            has_disks=kind.has_disks,
            namespaces=full_namespaces(policy) if is_full else Namespaces(policy),
            shares=full_shares(policy) if is_full else None,
        )
        self.world.network.max_delay_ms = random.choice((1, 5, 30))
        self.world.replication_factor = random.choice((2, 2, 3))
        # These few entries take seconds to hand off, and overflow the hints, only under tight limits.
        tight = 500_000 if is_full else 8_000 if kind.workload is LargeWorkload else 2_000
        self.world.handoff_bytes_per_second = random.choice((tight, 1 << 20))
        max_hint_bytes = random.choice((500, 1 << 20, 1 << 20))
        for number in range(min(max(NODES[seed % len(NODES)], kind.min_nodes), kind.max_nodes)):
            self.world.start(f"n{number + 1}").node.shard.budgets.by_resource["hints"].limit = max_hint_bytes
        self._is_large = kind.round is Story.absences or seed % 5 >= 3
        self._lost_sides: list[tuple[float, float, list[str]]] = []
        self._nemesis = Nemesis(self.world, Random(random.random()))
        self._workload = kind.workload(self.world, Random(random.random()))
        self._memory = FullMemory(self.world, Random(random.random())) if is_full else None

    async def stalls(self) -> None:
        """Short stalls around the timeouts of the nodes, as of a throttled process."""
        for _ in range(6):
            await self._nemesis.stall(self._random.uniform(0.3, 1.3))
            await self._pause(0.5)

    async def laggards(self) -> None:
        """Nodes stall and the ring changes while others are still catching up, as in a large cluster."""
        random, deliver = self._random, HintedHandoff._deliver

        async def stalls() -> None:
            for _ in range(4):
                await self._nemesis.stall(random.uniform(0.7, 1.5))
                await asyncio.sleep(random.uniform(0, 3))

        async def deliver_late(*arguments: Any) -> bool:
            return random.random() < 0.3 and await deliver(*arguments)

        self.world.lag_seconds = lambda _: random.choice((0, 0, 2, 6))
        change = partial(self._nemesis.restart, 1) if self._kind.has_disks else self._nemesis.change_ring
        with patch.object(HintedHandoff, "_deliver", deliver_late):
            await self._together(stalls, stalls, change)

    async def links(self) -> None:
        await self._in_turn(self._nemesis.stall, self._nemesis.outage, self._nemesis.cut)

    async def ring(self) -> None:
        """A crash in a whole cluster, or a ring change during other faults."""
        nemesis = self._nemesis
        if self._random.random() < 0.3:
            await nemesis.crash(self._random.choice(FAULT_SECONDS))
        else:
            faults = partial(self._in_turn, nemesis.stall, nemesis.outage, nemesis.cut)
            await self._together(nemesis.change_ring, faults)

    async def absences(self) -> None:
        """Nodes pause, lose their network or restart, each as soon as the last one is ready."""
        nemesis = self._nemesis
        for _ in range(3):
            await self._random.choice((nemesis.stall, nemesis.outage, nemesis.restart))(
                self._random.uniform(5, 12)
            )
            if self._random.random() < 0.3:
                await self._pause(1)
                await nemesis.stall(self._random.choice(SHORT_SECONDS))
            await self.world.until_whole(RECOVERY_SECONDS)

    async def overlap(self) -> None:
        """Any faults at once, but only one crash: the nodes have no disks."""
        nemesis = self._nemesis
        faults = partial(self._in_turn, nemesis.stall, nemesis.outage, nemesis.cut, nemesis.partition)
        crash = partial(nemesis.crash, self._random.choice(FAULT_SECONDS))
        events: list[Callable[[], Awaitable[None]]] = [faults, crash, nemesis.change_ring]
        events = self._random.sample(events, 2)
        if self._kind.is_strict and len(self.world.nodes) == 3 and faults not in events:
            events = [crash, nemesis.join]  # A stop beside the crash would erase a majority of the votes.
        await self._together(faults, *events)

    async def split(self) -> None:
        """A partition in which each side declares the other dead, and may serve, beside other faults."""
        seconds = self._random.uniform(10, 16 if self._kind.is_strict else 26)
        partition = asyncio.create_task(self._nemesis.partition(seconds, may_halve=True))
        await asyncio.sleep(self._random.uniform(0, seconds))
        await self._together(self._nemesis.join if self._random.random() < 0.3 else self.links)
        await partition

    async def short_split(self) -> None:
        """A partition that ends before a side without a majority serves everything."""
        await self._nemesis.partition(self._random.uniform(1, 14), may_halve=True)

    async def shattered(self) -> None:
        """Up to three sides serve. Old values may outlast the merge only by a gradual flush."""
        await self._nemesis.shatter(self._random.uniform(17, 24))
        await self.world.until_whole(RECOVERY_SECONDS)
        if self.world.nodes["n1"].node.ownership.configuration.flushes:
            self._nemesis.excused.append((self._nemesis.excused[-1][0], now() + FLUSH_MS / 1_000))

    async def chaos(self) -> None:
        """Each node has accidents of its own. The cluster must heal by itself, and be exact from then on."""

        async def afflict(node_id: str) -> None:
            for _ in range(2):
                await asyncio.sleep(self._random.uniform(0, 8))
                await self._nemesis.accident(self.world.nodes[node_id], self._random.choice((1, 3, 9, 20)))

        await asyncio.gather(*map(afflict, list(self.world.nodes)))
        await self.world.until_whole(2 * RECOVERY_SECONDS)
        self._lost_sides.append((0, now(), list(self.world.nodes)))
        self._nemesis.excused.append((0, now()))
        await self._workload.fill()

    async def lost_side(self) -> None:
        """A partition, one of whose sides crashes shortly before it heals."""
        seconds, nodes = self._random.choice((0.9, 3, 12, 30)), self.world.nodes
        self.world.network.rejects = self._random.random() < 0.5
        partition = asyncio.create_task(self._nemesis.partition(seconds, may_halve=True))
        await asyncio.sleep(seconds - 0.1)
        minority = {node.node_id for node in self._nemesis.victims}
        lost = sorted(self._random.choice((minority, nodes.keys() - minority)))
        self._lost_sides.append((now() - seconds, now(), lost))
        for node_id in lost:
            self.world.crash(node_id)
        await partition
        for node_id in lost:
            await self._pause(2)
            await self._nemesis.join(node_id)

    async def lasting_fault(self) -> None:
        """One long fault, during which the majority must serve."""
        nemesis = self._nemesis
        fault = self._random.choice(
            (nemesis.stall, nemesis.outage, nemesis.cut, nemesis.partition, nemesis.crash)
        )
        lasting = asyncio.create_task(fault(FAILOVER_SECONDS + 3))
        await asyncio.sleep(FAILOVER_SECONDS)
        await self._require_service(
            [node for node in self.world.nodes.values() if node not in nemesis.victims]
        )
        await lasting

    async def full_disks(self) -> None:
        """One full disk must not stop the service, even after other disks and nodes have failed."""
        world, random, names = self.world, self._random, sorted(self.world.nodes)
        world.disks.full.add(random.choice(names))
        await asyncio.sleep(random.choice((3, 3, 17)))
        await self._require_service(list(world.nodes.values()))
        for _ in range(4):
            world.disks.full = set(random.sample(names, random.randint(0, 2)))
            await self._pause(2)
            crashed = random.sample(names, random.choice((0, 0, 1, 2, len(names))))
            for node_id in crashed:
                world.crash(node_id)
            for node_id in crashed:
                world.start(node_id)
                await self._pause(0.5)
            await asyncio.sleep(random.uniform(0, 2))
        world.disks.full = {random.choice(names)}
        await asyncio.sleep(10)
        async with asyncio.timeout(RECOVERY_SECONDS):  # A last holder drains, which may be throttled.
            while world.handoff_bytes_per_second < 1 << 20 and any(
                (each := host.node.ownership.configuration).is_moving and each.is_whole
                for host in world.nodes.values()
            ):
                await asyncio.sleep(0.5)
        await self._require_service(list(world.nodes.values()))
        world.disks.full.clear()
        self._nemesis.excused.append((now(), now()))

    async def _in_turn(self, *faults: Callable[[float], Awaitable[None]]) -> None:
        # A node is out until it has caught up. A second long fault can thus take both of two copies.
        may_lose_keys = self.world.replication_factor == 2 and not self._kind.is_strict
        later = SHORT_SECONDS if self._kind.is_exact and may_lose_keys else FAULT_SECONDS
        for durations in (FAULT_SECONDS, later, SHORT_SECONDS)[
            : self._random.randint(1, self._kind.max_faults)
        ]:
            await self._random.choice(faults)(self._random.choice(durations))
            await self._pause(1)

    async def _together(self, *events: Callable[[], Awaitable[None]]) -> None:
        async def soon(event: Callable[[], Awaitable[None]]) -> None:
            await self._pause(spread)
            await event()

        spread = self._random.choice((0.1, 1, 3))
        await asyncio.gather(*map(soon, events))

    async def _pause(self, max_seconds: float) -> None:
        """Often ends in the middle of a change of the term, which lasts too briefly to be hit by chance."""
        with suppress(TimeoutError):
            async with asyncio.timeout(self._random.uniform(0, max_seconds)):
                for _ in range(self._random.randint(1, 6 * len(self.world.nodes))):
                    self.world.election.clear()
                    await self.world.election.wait()

    async def _require_service(self, nodes: list[SimNode]) -> None:
        for node in nodes:
            if not await self._workload.is_served_by(node):
                raise Violation(f"{node.node_id} does not serve at {now():.3f}:\n{self.world.described()}")

    async def _rounds(self) -> None:
        end = now() + STORY_SECONDS
        await self._workload.fill()
        await asyncio.sleep(1)
        while now() < end:
            await self._kind.round(self)
            await asyncio.sleep(max(until for _, until in self._nemesis.excused) - now() + 0.001)
            await self.world.until_whole(RECOVERY_SECONDS)
        await asyncio.sleep(LOST_REQUEST_SECONDS)
        await self._require_service(list(self.world.nodes.values()))

    async def _full(self, memory: FullMemory) -> None:
        await memory.fill()
        load = asyncio.create_task(memory.run())
        try:
            await self._rounds()
        finally:
            assert load.cancel(), load.exception()
        await memory.check(may_lose=not (self._kind.is_exact or self._kind.journal))

    async def violations(self) -> list[BaseException]:
        """Runs the story. Returns the broken promises, and the unexpected exceptions of nodes."""
        await self.world.until_whole(RECOVERY_SECONDS)
        if self._is_large:
            self.world.stated_entries, self.world.restart_ms = LARGE_ENTRIES, RESTART_MS
        rounds = asyncio.create_task(self._rounds() if self._memory is None else self._full(self._memory))
        audit = asyncio.create_task(self._workload.audit())
        await self._workload.run_until(rounds.done)
        assert audit.cancel(), audit.exception()
        found = [*self.world.bugs, *filter(None, [rounds.exception()])]
        for key, calls in self._workload.history.items():
            try:
                self._check(key, calls)
            except Violation as violation:
                found.append(violation)
        return found

    def _is_lost(self, write: Call) -> bool:
        """Whether a write was acknowledged during a partition, by a side that was lost."""
        node_id = re.findall(r"n\d+", write.route)[0]
        return any(
            start <= write.ended and write.began <= end and node_id in side
            for start, end, side in self._lost_sides
        )

    def _check(self, key: str, calls: list[Call]) -> None:
        if key in CACHED:
            check_no_resurrection(key, calls, self._nemesis.excused, self._is_lost)
            check_shared_values(key, calls)
            if self._kind.is_exact and self._kind.max_nodes > 2:  # Each half loads for itself.
                check_one_loader(
                    key, calls, [time for time, is_taken in self.world.takeovers if is_taken(key)]
                )
        elif self._kind.is_strict:
            check_linearizable(key, calls)
        elif self._kind.is_exact:
            check_linearizable(key, [call for call in calls if call.action != "get"])


@dataclass(frozen=True)
class Kind:
    round: Callable[[Story], Awaitable[None]]
    is_exact: bool = True
    """Whether read-modify-write must be exact. That needs no evictions and no forks."""
    is_strict: bool = False
    journal: JournalMode = JournalMode.NONE
    has_disks: bool = False
    max_bytes: int = 1 << 20
    is_full: bool | None = None
    """Whether the nodes' memory is full; see full_memory.py. By default in every third story."""
    min_nodes: int = 3
    max_nodes: int = max(NODES)
    max_faults: int = 3
    """How many faults may follow each other at once, before the nodes have caught up."""
    workload: type[Workload] = Workload


KINDS = {
    "stalls": Kind(Story.stalls),
    "laggards": Kind(Story.laggards, min_nodes=5),
    "laggards-disks": Kind(Story.laggards, min_nodes=5, has_disks=True, workload=TransactionWorkload),
    "laggards-strict": Kind(Story.laggards, min_nodes=5, is_strict=True, workload=LargeWorkload),
    "links": Kind(Story.links),
    "ring": Kind(Story.ring),
    "absences": Kind(Story.absences, has_disks=True, max_nodes=5),
    "absences-transactions": Kind(Story.absences, has_disks=True, max_nodes=5, workload=TransactionWorkload),
    "absences-large": Kind(Story.absences, has_disks=True, max_nodes=5, workload=LargeWorkload),
    "evictions": Kind(Story.ring, is_exact=False, min_nodes=2, max_bytes=3_000, is_full=False),
    "full": Kind(Story.ring, is_full=True),
    "full-journaled": Kind(Story.overlap, journal=JournalMode.WRITE, has_disks=True, is_full=True),
    "overlap": Kind(Story.overlap, is_exact=False, min_nodes=2),
    "split": Kind(Story.split, is_exact=False, min_nodes=2),
    "short-split": Kind(Story.short_split, max_nodes=3),
    "short-halves": Kind(Story.short_split, max_nodes=2),
    "shattered": Kind(Story.shattered, is_exact=False, min_nodes=2),
    "chaos": Kind(Story.chaos, is_exact=False, min_nodes=2, max_nodes=5),
    "chaos-disks": Kind(Story.chaos, is_exact=False, min_nodes=2, max_nodes=5, has_disks=True),
    "lost-side": Kind(Story.lost_side, is_exact=False, min_nodes=2),
    "strict-split": Kind(Story.split, is_strict=True),
    "strict": Kind(Story.overlap, is_strict=True),
    "majority": Kind(Story.lasting_fault, is_strict=True),
    "disks": Kind(Story.full_disks, journal=JournalMode.WRITE),
    "strict-disks": Kind(Story.full_disks, is_strict=True, journal=JournalMode.WRITE),
    "disks-transactions": Kind(Story.full_disks, journal=JournalMode.WRITE, workload=TransactionWorkload),
    "transactions": Kind(Story.ring, workload=TransactionWorkload),
    "strict-transactions": Kind(Story.overlap, is_strict=True, workload=TransactionWorkload),
    "large": Kind(Story.ring, workload=LargeWorkload),
    "strict-large": Kind(Story.overlap, is_strict=True, workload=LargeWorkload),
    "disks-large": Kind(Story.full_disks, journal=JournalMode.WRITE, workload=LargeWorkload),
}


async def tell(kind: str, seed: int) -> tuple[list[str], list[BaseException]]:
    """Returns the trace and the violations of a story."""
    story = Story(KINDS[kind], seed)
    try:
        sizes = tiny_sizes() if KINDS[kind].workload is LargeWorkload else nullcontext()
        with patch.object(flushes, "MERGE_FLUSH_MS", FLUSH_MS), sizes:
            return story.world.trace, await story.violations()
    finally:
        story.world.stop()
