"""Faults in and between regions, and the promises that must hold during and after them."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from itertools import permutations
from random import Random
from typing import Any

from cacheservice.node.cluster.timeouts import READ_LEASE_MS
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.outbox_records import GAP
from cacheservice.node.regions.messages import RegionsConfig
from cacheservice.node.regions.modes import RegionMode, with_mode
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.history import Violation
from tests.simulation.regions.history import COPY, INVALIDATE, LOCAL, History
from tests.simulation.regions.region import Region
from tests.simulation.regions.workload import GROUPS, KEYS, Workload, served_by
from tests.simulation.virtual_time import now
from tests.simulation.world import SimNode

NAMES = ("eu", "us", "asia")
AUDIT_SECONDS = 0.2
DUE_SECONDS = 6
"""Time without faults in which two regions must catch up with each other, whatever a third one does."""
ARRIVAL_SECONDS = 1.5
RECOVERY_SECONDS = 90
SILENT_SECONDS = 2
AMPLE_BYTES = 1 << 20
RECORD_BYTES = 1_000
"""More than one key takes in a queue."""


@dataclass(frozen=True)
class Kind:
    plot: Callable[[Story], Coroutine[Any, Any, None]]
    nodes: Sequence[int] = (1, 1, 2, 3)
    """The possible sizes of the first region, whose nodes fail."""
    queue_bytes: Sequence[int] = (AMPLE_BYTES,)
    max_bytes: Sequence[int] = (AMPLE_BYTES, AMPLE_BYTES, 4_000)
    may_lose_records: bool = False
    has_disks: bool = False
    loses_power: bool = False
    tombstone_seconds: int = 5
    """How long tombstones and range tombstones live."""


class Story:
    def __init__(self, kind: Kind, seed: int) -> None:
        self._kind = kind
        self._random = random = Random(f"{kind.plot.__name__} {seed}")
        self.trace: list[str] = []
        self.regions: dict[str, Region] = {}
        names, skew_ms = NAMES[: 2 + seed % 2], random.choice((0, 500, 3_600_000))
        self._history = History(2 * skew_ms / 1_000 + 0.002)
        self._queue_bytes = random.choice(kind.queue_bytes)
        journal = (
            random.choice((JournalMode.NONE, JournalMode.SECOND)) if kind.has_disks else JournalMode.NONE
        )
        policies = {
            mode.name.lower(): with_mode(NamespacePolicy(journal=journal), mode) for mode in RegionMode
        }
        for name in names:
            region = self.regions[name] = Region(
                random.getrandbits(32),
                RegionsConfig(
                    name,
                    tuple(each for each in names if each != name),
                    self._queue_bytes,
                    lingering_bytes=self._queue_bytes // 2,
                    backup_bytes=self._queue_bytes,
                ),
                self.regions,
                self._history,
                max_skew_ms=skew_ms,
                max_bytes=random.choice(kind.max_bytes),
                namespaces=Namespaces(by_name=policies),
                has_disks=kind.has_disks,
            )
            region.trace = self.trace
            region.network.max_delay_ms = random.choice((1, 5, 30))
            for number in range(random.choice(kind.nodes if name == NAMES[0] else (1, 1, 1, 2))):
                region.start(f"n{number + 1}")
        self._victim = self.regions[NAMES[0]]
        self._workload = Workload(self.regions, self._history, Random(random.random()))
        self._excused_until: dict[SimNode, float] = {}
        """A deposed node serves its own clients until its lease ends, as it does without regions."""
        self.conditions = {f"{len(names)} regions"}
        """The hardships that were observed, as opposed to planned."""

    # Plots.

    async def calm(self) -> None:
        """Only messages that cross."""
        await self._under_load(asyncio.sleep(10))

    async def races(self) -> None:
        """Invalidations and touches meet values in flight. A write just after a removal must arrive."""
        workload, random = self._workload, self._random
        for group in random.sample([each for each in GROUPS if each.startswith(COPY)], 3):
            keys = [key for key in KEYS if key.startswith(group)]
            here, there = random.sample(list(self.regions), 2)
            for key in keys:
                await workload.set(there, key)
                await self._pause(0.03)
            await workload.invalidate(here, RangeKind.PREFIX, group)
            await self._until_silent(0.5)
            await workload.invalidate(here, RangeKind.PREFIX, group)
            await workload.delete(here, keys[0])
            await self._require_arrival(keys[:2], here)
            await workload.set(here, keys[1])
            await workload.touch(there, keys[1])

    async def cuts(self) -> None:
        """Cuts that overlap, some of them longer than tombstones live."""
        await self._under_load(self._cut(self._pause(4)), self._cut(self._pause(12)))

    async def long_cut(self) -> None:
        """A cut that outlasts the tombstones and range tombstones of its first seconds."""

        async def outlast() -> None:
            await self._under_load(asyncio.sleep(6))
            await asyncio.sleep(self._kind.tombstone_seconds + 5)

        await self._cut(outlast())

    async def disorder(self) -> None:
        await self._under_load(self._disorder(9))

    async def flapping(self) -> None:
        """Short cuts in turn, so that each begins while the regions recover from the last."""

        async def flap() -> None:
            for _ in range(3):
                await self._cut(self._pause(3))

        await self._under_load(flap(), flap())

    async def kill(self) -> None:
        """One node dies, and perhaps another once the cluster has recovered."""

        async def kills() -> None:
            for _ in range(self._random.randint(1, 2)):
                await self._restart(1)

        await self._with_link_fault(kills())

    async def rolling_restart(self) -> None:
        async def roll() -> None:
            for host in list(self._victim.nodes.values()):
                await self._victim.drain(host)
                self._victim.start(host.node_id)
                await self._victim.until_whole(RECOVERY_SECONDS)

        await self._with_link_fault(roll())

    async def ring(self) -> None:
        """A node joins, and an old one leaves."""

        async def change() -> None:
            self._victim.start("n4")
            await self._victim.until_whole(RECOVERY_SECONDS)
            await self._pause(1)
            await self._victim.drain(self._victim.nodes["n1"])

        await self._with_link_fault(change())

    async def stall(self) -> None:
        """A node pauses or loses its cluster, and is deposed. It still reaches the other regions."""
        seconds = self._random.choice((0.8, 2, 4, 9))
        fault = self._depose(still=seconds) if self._random.random() < 0.5 else self._depose(cut=seconds)
        await self._with_link_fault(fault)

    async def deposed(self) -> None:
        """A node loses its cluster with values in its queue, whose keys are then deleted without it."""
        random, (here, there, *_) = self._random, self.regions
        keys = [key for key in KEYS if key.startswith(COPY)]
        self._set_links([(here, there)], "refuses", True)
        await asyncio.gather(*(self._workload.set(here, key) for key in keys))
        await self._pause(1)
        async with asyncio.TaskGroup() as events:
            events.create_task(self._depose(cut=6))
            for key in keys:
                events.create_task(self._workload.delete(random.choice((here, there)), key))
                await asyncio.sleep(0.02)
            await asyncio.sleep(random.choice((0, 0, 3)))
            self._set_links([(here, there)], "refuses", False)

    async def paused(self) -> None:
        """A node pauses with values in its queue. It wakes up deposed, but before its lease ends."""
        workload, here = self._workload, self._victim.name
        keys = [key for key in KEYS if key.startswith(COPY)]
        for region in self.regions.values():  # All must happen within the read lease.
            region.network.max_delay_ms = 1
            for link in region.links.values():
                link.delay = 0.002
        for _ in range(2):  # The first round measures the other regions' clocks.
            await asyncio.sleep(self._random.uniform(0.5, 1))
            await asyncio.gather(*(workload.set(here, key) for key in keys))
        await asyncio.sleep(0.007)  # One batch is acknowledged, and the next is being collected.
        stall = asyncio.create_task(self._depose(still=self._random.uniform(0.75, 0.9), cut=1.5))
        await asyncio.sleep(0.55)  # Until about the failover.
        await asyncio.gather(stall, *(workload.delete(here, key) for key in keys))

    async def lost_holders(self) -> None:
        """Two of three nodes die, and with them all copies of some records."""
        await self._with_link_fault(self._restart(2))

    async def all_crash(self) -> None:
        region = self._victim
        if self._kind.has_disks:
            await asyncio.gather(
                *(region.disks.write(each.node, each.clock) for each in region.nodes.values())
            )
        await self._with_link_fault(self._restart(len(region.nodes)))

    async def full_stop(self) -> None:
        """All nodes stop in order, and return with their snapshots."""

        async def restart() -> None:
            hosts = list(self._victim.nodes.values())
            await asyncio.gather(*map(self._victim.drain, hosts))
            await self._start([host.node_id for host in hosts])

        await self._with_link_fault(restart())

    async def warming(self) -> None:
        """An emptied region gets all copied entries back, and costs its peers none."""
        before = {name: self._served(name) for name in self.regions}
        before[NAMES[0]] = self._served(NAMES[0], COPY)
        restart = self._restart(len(self._victim.nodes))
        await (self._cut(restart, self._victim.name) if self._random.random() < 0.5 else restart)
        await self._until_silent()
        for name, expected in before.items():
            _require_equal(f"{name} after the warming", self._served(name), expected)

    async def regional(self) -> None:
        """Evictions, expiry, loads in `invalidate` and anything about local keys stay in their region."""
        workload, (here, there, *_) = self._workload, self.regions
        await asyncio.gather(*(workload.load(there, key) for key in KEYS if not key.endswith("hash")))
        await workload.set(here, f"{COPY}brief", ttl_ms=5_000)
        await self._until_silent()
        before, sent = self._served(there), self._records_sent()
        await asyncio.gather(*(workload.load(here, key) for key in KEYS if key.startswith(INVALIDATE)))
        await asyncio.gather(*(workload.delete(here, key) for key in KEYS if key.startswith(LOCAL)))
        await asyncio.sleep(4)
        await workload.flood(here)
        assert len(self._served(here, COPY)) < len(self._served(there, COPY)), "nothing was evicted"
        await self._until_silent()
        _require_equal(f"{there} after regional changes", self._served(there), before)
        if self._records_sent() != sent:
            raise Violation("regional changes have travelled")
        before = self._served(there, LOCAL)
        await workload.invalidate_all(here)
        await self._until_silent()
        _require_equal(f"{there} after a flush in {here}", self._served(there), before)

    # Faults.

    async def _pause(self, max_seconds: float) -> None:
        await asyncio.sleep(self._random.uniform(0, max_seconds))

    async def _under_load(self, *events: Awaitable[None]) -> None:
        """The load may end before the events do, so that later writes do not hide what these have broken."""
        happening, end = asyncio.gather(*events), now() + self._random.choice((5, 8, 12))
        await self._workload.run_until(lambda: happening.done() or now() > end)
        await happening

    async def _with_link_fault(self, event: Awaitable[None]) -> None:
        async def soon() -> None:
            await asyncio.sleep(self._random.uniform(2, 4))
            await event
            await self._pause(1)

        chance = self._random.random()
        if chance < 0.55:
            await self._under_load(self._cut(soon(), self._victim.name))
        elif chance < 0.8:  # The cut tends to end during the event.
            await self._under_load(soon(), self._cut(self._pause(4), self._victim.name))
        else:
            await self._under_load(soon(), self._disorder(self._random.choice((0, 6))))

    async def _cut(self, during: Awaitable[None], first: str = "") -> None:
        """Cuts a region off from one peer or from all, in one direction or in both."""
        random = self._random
        first = first or random.choice(list(self.regions))
        others = [name for name in self.regions if name != first]
        await self._pause(2)
        outward = [(first, other) for other in random.sample(others, random.randint(1, len(others)))]
        inward = [(other, first) for _, other in outward]
        pairs = random.choice((outward, inward, outward + inward, outward + inward))
        fault = random.choice(("is_cut", "refuses", "refuses"))
        self._set_links(pairs, fault, True)
        await during
        self._set_links(pairs, fault, False)
        await self._pause(2)

    async def _depose(self, *, still: float = 0, cut: float = 0) -> None:
        """For so many seconds from now, a node pauses, and is cut off from its cluster."""
        region = self._victim
        host, *others = self._random.sample(list(region.nodes.values()), len(region.nodes))
        lease = READ_LEASE_MS / 1_000
        # After a short cut, a replica renews its lease while it still lacks writes that await it.
        excused = lease + cut if cut < lease else lease
        for each in [host, *others] if len(others) == 1 else [host]:  # Of two, either may depose the other.
            self._excused_until[each] = now() + excused
        if cut:
            region.note(f"{host.node_id} is cut off for {cut} s")
            region.network.part([host.address], [other.address for other in others])
        if still:
            await region.stand_still(host, still)
        await asyncio.sleep(cut - still)
        region.network.cut.clear()

    async def _disorder(self, seconds: float) -> None:
        pairs = list(permutations(self.regions, 2))
        self._set_links(pairs, "disorder", self._random.choice((0.05, 0.2)))
        await asyncio.sleep(seconds)
        self._set_links(pairs, "disorder", 0)

    def _set_links(self, pairs: Sequence[tuple[str, str]], fault: str, value: float) -> None:
        for sender, receiver in pairs:
            self.regions[sender].note(f"link to {receiver}: {fault} = {value}")
            setattr(self.regions[sender].links[receiver], fault, value)

    async def _restart(self, count: int) -> None:
        node_ids = self._random.sample(list(self._victim.nodes), count)
        for node_id in node_ids:
            self._victim.kill(node_id, loses_power=self._kind.loses_power)
        if count > 1 or not self._victim.nodes:
            self._history.lose_unsent(self._victim.name, now())
        if not (self._victim.nodes or self._kind.has_disks):
            self._history.emptied[self._victim.name].append(now())
        await self._start(node_ids)

    async def _start(self, node_ids: Sequence[str]) -> None:
        await asyncio.sleep(self._random.choice((0.1, 0.5, 2, 9)))
        for node_id in node_ids:
            self._victim.start(node_id)
        await self._victim.until_whole(RECOVERY_SECONDS)

    # Checks.

    async def violations(self) -> list[BaseException]:
        """Runs the story. Returns the broken promises, and the unexpected exceptions of nodes."""
        tasks = [asyncio.create_task(self._tell()), asyncio.create_task(self._audit())]
        await asyncio.wait(tasks[:1])
        ended = [task.exception() for task in tasks if not task.cancel()]
        bugs = [bug for region in self.regions.values() for bug in region.bugs]
        return [*bugs, *self._history.violations(), *filter(None, ended)]

    async def _tell(self) -> None:
        await self._until_silent(0.5)
        await self._require_arrival(KEYS)
        loaded = [key for key in KEYS if key.startswith(INVALIDATE) and not key.endswith("hash")]
        await asyncio.gather(
            *(self._workload.load(name, key) for name in NAMES[1 : len(self.regions)] for key in loaded)
        )
        clocks = [region.nodes["n1"].clock.wall_ms() for region in self.regions.values()]
        if max(clocks) - min(clocks) > 60_000:
            self.conditions.add("clocks over a minute apart")
        await self._kind.plot(self)
        ended = now()
        await self._until_silent()
        for pair in permutations(self.regions, 2):
            self._history.contacts[pair].append((ended, now()))
        await asyncio.sleep(AUDIT_SECONDS)
        self._require_convergence()
        # A late duplicate of a removal may cause a miss.
        if (late := max(region.last_arrival for region in self.regions.values()) - now()) > 0:
            await asyncio.sleep(late)
            await self._until_silent()
            self._require_convergence()
        await self._require_arrival(self._random.sample(KEYS, min(10, self._queue_bytes // RECORD_BYTES)))

    async def _audit(self) -> None:
        """Keeps recording what is served and which regions are in contact, and checks the queues."""
        regions, history = self.regions, self._history
        sound_since = dict.fromkeys(permutations(regions, 2), now())
        open_at = dict(sound_since)
        while True:
            await asyncio.sleep(AUDIT_SECONDS)
            time, whole = now(), set()
            for name, region in regions.items():
                self._check_queues(region)
                if region.is_split():  # Its halves miss each other's changes. No other region may suffer.
                    self.conditions.add("split region")
                    continue
                if region.nodes and region.is_whole():
                    whole.add(name)
                for host in region.nodes.values():
                    if time > self._excused_until.get(host, 0):
                        for key, value in served_by(host).items():
                            history.serve(name, key, value, time)
            for (one, other), since in sound_since.items():
                links = regions[one].links[other], regions[other].links[one]
                if not (links[0].is_cut or links[0].refuses):
                    open_at[one, other] = time
                elif time - open_at[one, other] > self._kind.tombstone_seconds + 1:
                    self.conditions.add(f"cut beyond tombstones of {self._kind.tombstone_seconds} s")
                if not ({one, other} <= whole and all(link.is_sound() for link in links)):
                    sound_since[one, other] = time
                elif time - since >= DUE_SECONDS:
                    history.contacts[one, other].append((time - DUE_SECONDS, time))

    def _check_queues(self, region: Region) -> None:
        for host in region.nodes.values():
            assert host.region_part is not None
            outbox = host.region_part.outbox
            pending = {slot for peer in outbox.peers for slot in peer.pending}
            # Gaps and warmings are never dropped, so their number is the bound: one for a pair of regions.
            tasks = [
                (each.record.kind, each.record.path[0], each.record.name)
                for each in pending
                if each.record.kind >= GAP
            ]
            size = sum(each.size for each in pending if each.record.kind < GAP)
            if size > self._queue_bytes or len(set(tasks)) < len(tasks):
                raise Violation(f"the queue of {region.name} exceeds its limit: {size} bytes and {tasks}")
        for status in region.statuses():
            if status.has_gap:
                self.conditions.add("gap")
                if self._queue_bytes == AMPLE_BYTES and not self._kind.may_lose_records:
                    raise Violation(f"{region.name} has a needless gap at {now():.3f}: {status}")

    async def _until_silent(self, seconds: float = SILENT_SECONDS) -> None:
        for region in self.regions.values():
            await region.until_whole(RECOVERY_SECONDS)
        began, since, sent = now(), now(), self._records_sent()
        while now() - since < seconds:
            await asyncio.sleep(0.25)
            busy = [
                (name, status)
                for name, region in self.regions.items()
                for status in region.statuses()
                if status.records or status.has_gap or status.is_comparing or status.is_warming
            ]
            if busy or sent != self._records_sent():
                since, sent = now(), self._records_sent()
            if since - began > RECOVERY_SECONDS:
                raise Violation(f"the links do not fall silent: {busy}")

    def _require_convergence(self) -> None:
        hosts = {
            (name, host.node_id): host for name, each in self.regions.items() for host in each.nodes.values()
        }
        served = {place: served_by(host) for place, host in hosts.items()}
        for key in KEYS:
            values = {place: found[key] for place, found in served.items() if key in found}
            if key.startswith(COPY) and len(set(values.values())) > 1 and not self._history.is_in_doubt(key):
                raise Violation(f"{key}: the regions differ at {now():.3f}: {values}")

    async def _require_arrival(self, keys: Sequence[str], writer: str = "") -> None:
        """Writes each key in some region. The copies must arrive if there is room for them."""
        names = list(self.regions)
        overflows = len(keys) * RECORD_BYTES > self._queue_bytes
        # Writes in a single region survive an overflow, and give the story something to lose.
        writers = [writer or self._random.choice(names)] if writer or overflows else names
        writes = await asyncio.gather(
            *(self._workload.set(self._random.choice(writers), key) for key in keys)
        )
        if overflows:
            await self._until_silent(0.5)
            return
        await asyncio.sleep(ARRIVAL_SECONDS)
        roomy = {name: self._served(name) for name in names if self.regions[name].max_bytes > 10_000}
        for key, write in zip(keys, writes, strict=True):
            for name, served in roomy.items():
                is_due = write.region in roomy and (key.startswith(COPY) or name == write.region)
                if is_due and served.get(key) != write.value:
                    raise Violation(f"{key}: {name} lacks {write} at {now():.3f}")

    def _served(self, region: str, prefix: str = "") -> dict[str, int]:
        keys = [key for key in KEYS if key.startswith(prefix)]
        hosts = self.regions[region].nodes.values()
        return {key: value for host in hosts for key, value in served_by(host, keys).items()}

    def _records_sent(self) -> int:
        return sum(region.records_sent for region in self.regions.values())


def _require_equal(subject: str, found: dict[str, int], expected: dict[str, int]) -> None:
    if found != expected:
        missing, extra = sorted(expected.items() - found.items()), sorted(found.items() - expected.items())
        raise Violation(f"{subject} lacks {missing}, and has {extra}")


TINY_QUEUES = (2_000, 5_000, 15_000)
KINDS = {
    "calm": Kind(Story.calm),
    "races": Kind(Story.races, nodes=(2, 3), max_bytes=(AMPLE_BYTES,)),
    "cuts": Kind(Story.cuts),
    "long-cut": Kind(Story.long_cut, queue_bytes=(AMPLE_BYTES, 5_000)),
    "disorder": Kind(Story.disorder, queue_bytes=(AMPLE_BYTES, AMPLE_BYTES, 15_000)),
    "overflow": Kind(Story.cuts, queue_bytes=TINY_QUEUES),
    "flapping": Kind(Story.flapping, queue_bytes=(AMPLE_BYTES, *TINY_QUEUES)),
    "kill": Kind(Story.kill, nodes=(2, 3, 3), queue_bytes=(AMPLE_BYTES, AMPLE_BYTES, 5_000)),
    "rolling-restart": Kind(Story.rolling_restart, nodes=(2, 3), queue_bytes=(AMPLE_BYTES, 5_000)),
    "ring": Kind(Story.ring),
    "stall": Kind(Story.stall, nodes=(2, 3, 3), may_lose_records=True, tombstone_seconds=600),
    "deposed": Kind(Story.deposed, nodes=(3,), may_lose_records=True, tombstone_seconds=600),
    "halves": Kind(Story.deposed, nodes=(2,), may_lose_records=True, tombstone_seconds=600),
    "paused": Kind(Story.paused, nodes=(3,), may_lose_records=True),
    "lost-holders": Kind(Story.lost_holders, nodes=(3,), may_lose_records=True),
    "emptied": Kind(Story.all_crash),
    "all-killed": Kind(Story.all_crash, may_lose_records=True, has_disks=True, tombstone_seconds=600),
    "power-cut": Kind(
        Story.all_crash, may_lose_records=True, has_disks=True, loses_power=True, tombstone_seconds=600
    ),
    "full-stop": Kind(Story.full_stop, may_lose_records=True, has_disks=True, tombstone_seconds=600),
    "warming": Kind(Story.warming, max_bytes=(AMPLE_BYTES,)),
    "regional": Kind(Story.regional, max_bytes=(40_000,)),
    "ten-minutes": Kind(Story.long_cut, (1, 2), queue_bytes=(AMPLE_BYTES, 5_000), tombstone_seconds=600),
}
