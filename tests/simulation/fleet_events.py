"""What happens to a `Fleet`, and what its callers notice. As a program, it prints each outcome as JSON."""

import asyncio
import gc
import json
import logging
import os
import sys
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random
from statistics import median
from time import thread_time
from typing import Any

from cacheservice.node.operations import Get, Set
from cacheservice.node.tasks import resolve
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.ring import Ring
from tests.simulation.cpu_time import ChargingLoop
from tests.simulation.fleet import Fleet, separate_caches
from tests.simulation.virtual_time import now
from tests.simulation.world import SimNode

CALLS_PER_SECOND = 50
"""Of reads, and of writes."""
STALL_EVERY_SECONDS = 600
CATCH_UP_SECONDS = 30


@dataclass(frozen=True)
class Plan:
    machines: int
    workers: int = 1
    zones: int = 1
    disks: bool = False
    restarts: int = 3
    """The number of machines that `roll` restarts."""
    seconds: float = 120
    """How long `noise` lasts, and any other event may take for each machine that it affects."""
    timeout: int = 1
    """The seconds that a call may take; by default as in the clients."""
    seed: int = 1
    virtual_nodes: int = 256


class Events:
    def __init__(self, plan: Plan) -> None:
        self.fleet = Fleet(
            plan.seed, plan.virtual_nodes, zones=plan.zones, workers=plan.workers, has_disks=plan.disks
        )
        self._plan = plan
        self._timeout_ms = 1_000 * plan.timeout
        self._size = plan.machines * plan.workers
        self._rng = Random(plan.seed)
        self._keys = [f"user:{number}" for number in range(5 * self._size)]
        self._ring = Ring(())
        """The ring before the event."""
        self._affected: set[str] = set()
        """The nodes whose keys are not called now."""
        self._troubled: set[str] = set()
        """The nodes that have been affected at any time of the event."""
        self._outcome: Counter[str] = Counter()

    async def prepare(self) -> None:
        """Starts the cluster, unless it runs, and stores the keys."""
        if not self.fleet.nodes:
            await self.fleet.gather(self._size)
        host = self.fleet.nodes["n1"]

        async def fill() -> None:
            await resolve(host.node.coordinator.execute([Set(key, b"v") for key in self._keys], 5_000))

        await host.spawn(fill())
        self._ring = host.ring

    async def run(self, event: str) -> Counter[str]:
        """Runs the method of that name beside callers, and returns what was counted."""
        fleet, began, terms = self.fleet, now(), len(self.fleet.terms)
        self._outcome = outcome = Counter[str]()
        for each in (self._affected, self._troubled, fleet.excluded, fleet.counts):
            each.clear()
        async with asyncio.TaskGroup() as self._tasks:
            callers, work = map(self._tasks.create_task, (self._keep_calling(), getattr(self, event)()))
            await asyncio.wait(
                [work], timeout=self._plan.seconds * (self._plan.restarts if event == "roll" else 1) + 2
            )
            outcome.update(ended=work.done(), ms=round(1_000 * (now() - began)))
            callers.cancel()
            work.cancel()
        assert not fleet.bugs
        outcome.update(
            fleet.counts, terms=len(fleet.terms) - terms, excluded=len(fleet.excluded - self._troubled)
        )
        return outcome

    async def cold(self) -> None:
        for number in range(self._plan.machines):
            self._start(self._machine(number))
            await asyncio.sleep(2 / self._plan.machines)
        await self.fleet.settle()

    async def term(self) -> None:
        host = self.fleet.nodes["n1"]
        term = host.node.ownership.term
        host.process.context.copy().run(host.node.agreement.end_term, term, "n1")
        while host.node.ownership.term == term:
            await asyncio.sleep(0.05)
        await self.fleet.settle()

    async def stall(self) -> None:
        await self._stall(self._any_machine()[0])
        await asyncio.sleep(1)
        await self.fleet.settle()

    async def crash(self) -> None:
        names = self._affect(self._any_machine()[:1])
        self.fleet.crash(*names)
        await asyncio.sleep(2)
        self._start(names)
        await self.fleet.settle()

    async def machine(self) -> None:
        for name in self._affect(self._any_machine()):
            self.fleet.network.hung.add(self.fleet.nodes[name].address)
            self.fleet.crash(name)
        await self.fleet.settle()

    async def roll(self) -> None:
        for names in self._running_machines()[::-1][: self._plan.restarts]:
            await asyncio.gather(
                *(self.fleet.drain(self.fleet.nodes[each], 60) for each in self._affect(names))
            )
            self._start(names)
            await self.fleet.settle()
            self._affected.clear()

    async def noise(self) -> None:
        fleet, rng, began, joiner = self.fleet, Random(self._plan.seed), now(), None
        fleet.catch_up_seconds, join_at = CATCH_UP_SECONDS, began + self._plan.seconds / 5
        while now() < began + self._plan.seconds:
            if rng.random() < 0.5 * self._size / STALL_EVERY_SECONDS:
                self._outcome["stalls"] += 1
                self._tasks.create_task(self._stall_briefly(rng.choice(self._ready(fleet.nodes)).node_id))
            if joiner is None and now() >= join_at:
                joiner = fleet.start(f"n{self._size + 1}").node
            if joiner and joiner.ownership.joined and not joiner.ownership.configuration.is_moving:
                self._outcome.setdefault("join ms", round(1_000 * (now() - join_at)))
            host = self._rng.choice(self._ready(fleet.nodes))
            work = partial(
                host.node.invalidations.invalidate, RangeKind.TAG, f"tag:{now()}", self._timeout_ms
            )
            self._tasks.create_task(self._call("invalidations", host, work))
            await asyncio.sleep(0.5)
        fleet.catch_up_seconds = 0

    def _machine(self, number: int) -> list[str]:
        return [f"n{number * self._plan.workers + worker + 1}" for worker in range(self._plan.workers)]

    def _running_machines(self) -> list[list[str]]:
        return [
            each for each in map(self._machine, range(self._plan.machines)) if each[0] in self.fleet.nodes
        ]

    def _any_machine(self) -> list[str]:
        return self._rng.choice(self._running_machines()[1:])

    def _start(self, names: list[str]) -> None:
        for name in names:
            self.fleet.start(name)

    def _affect(self, names: list[str]) -> list[str]:
        """Stops calling these nodes' keys. Each of their primaries has one last write, as under real load."""
        self._affected.update(names)
        self._troubled.update(names)
        keys = (f"busy:{number}" for number in range(self._size**2 // len(names)))
        last = {owners[0]: key for key in keys if (owners := self._ring.owners(key, 2))[1] in names}
        for host in self._ready(last):
            host.spawn(host.serve(Set(last[host.node_id], b"v"), self._timeout_ms))
        return names

    async def _stall(self, name: str) -> None:
        self._affect([name])
        await self.fleet.stand_still(self.fleet.nodes[name], 1)

    async def _stall_briefly(self, name: str) -> None:
        await asyncio.sleep(self._rng.uniform(0, 0.5))  # Not in step with the invalidations.
        await self._stall(name)
        await asyncio.sleep(2)
        self._affected.discard(name)

    def _ready(self, names: Iterable[str]) -> list[SimNode]:
        found = (self.fleet.nodes.get(each) for each in names if each not in self._affected)
        return [each for each in found if each and each.is_open and each.node.ownership.served_under.term]

    async def _keep_calling(self) -> None:
        """Calls keys of which the affected nodes hold no copy; in a cold start, through any member."""
        for number in count():
            await asyncio.sleep(0.5 / CALLS_PER_SECOND)
            key = self._rng.choice(self._keys)
            owners = self._ring.owners(key, 2) or (self._rng.choice(list(self.fleet.nodes)),)
            for host in self._ready(owners[:1]) if self._affected.isdisjoint(owners) else ():
                work = partial(host.serve, Set(key, b"v") if number % 2 else Get(key), self._timeout_ms)
                self._tasks.create_task(self._call("calls", host, work, owners))

    async def _call(
        self,
        kind: str,
        host: SimNode,
        work: Callable[[], Coroutine[Any, Any, Any]],
        owners: Iterable[str] = (),
    ) -> None:
        began, task = now(), host.spawn(work())
        await asyncio.wait([task], timeout=self._plan.timeout)
        if self._affected.isdisjoint([host.node_id, *owners]):
            result = (task.exception() or task.result()) if task.done() else TimeoutError()
            outcome = self._outcome
            outcome[kind] += 1
            outcome[f"failed {kind}"] += isinstance(
                result[0] if isinstance(result, list) else result, Exception
            )
            outcome[f"slowest {kind} ms"] = max(outcome[f"slowest {kind} ms"], round(1_000 * (now() - began)))


async def _collect_garbage() -> None:
    """Outside any process, because a collection of all nodes' objects is no single node's cost."""
    while True:
        gc.collect()
        due = thread_time() + 30
        while thread_time() < due:
            await asyncio.sleep(0.1)


async def _measure(loop: ChargingLoop, plan: Plan, names: list[str]) -> None:
    events, collector = Events(plan), asyncio.create_task(_collect_garbage())
    events.fleet.place_tokens(plan.machines * plan.workers)
    for name in names:
        if name != "cold":
            await events.prepare()
        for core in loop.cores.values():
            core.seconds = core.longest_step = core.longest_turn = core.long_turns = 0
        loop.is_charging = True
        outcome = await events.run(name)
        cores = [each for each in loop.cores.values() if each.seconds]
        outcome["long turns"] = sum(each.long_turns for each in cores)
        seconds = {
            "median CPU ms": median(each.seconds for each in cores),
            "busiest CPU ms": max(each.seconds for each in cores),
            "step ms": max(each.longest_step for each in cores),
            "turn ms": max(each.longest_turn for each in cores),
        }
        print(
            json.dumps({**outcome, **{key: round(1_000 * value) for key, value in seconds.items()}}),
            flush=True,
        )
        if not outcome["ended"]:
            break
    collector.cancel()


def main() -> None:
    """The arguments are a `Plan` as JSON, and the events."""
    logging.disable()
    gc.disable()
    with separate_caches(loop := ChargingLoop()):
        loop.run_until_complete(_measure(loop, Plan(**json.loads(sys.argv[1])), sys.argv[2:]))
    os._exit(0)  # Stopping the nodes would take longer than some events.


if __name__ == "__main__":
    main()
