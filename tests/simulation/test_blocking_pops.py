"""Waiters get each element once and in their order, whatever happens to the other nodes and to messages."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from random import Random

import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.node.blocking.lines import SESSION_MS
from cacheservice.node.blocking.waiters import ADVISORY_MS, PATIENCE_MS
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.redis_commands import call
from tests.simulation.restarts import simulate
from tests.simulation.virtual_time import now
from tests.simulation.world import SimNode, World

Story = Callable[[World], Awaitable[None]]


def on(nodes: int, seed: int = 0) -> Callable[[Story], None]:
    async def checked(story: Story, world: World) -> None:
        await story(world)
        assert not world.bugs

    return lambda story: simulate(seed, nodes, lambda world: checked(story, world), has_disks=False)


async def pop(node: SimNode, keys: Sequence[str], timeout_ms: int | None = None) -> str | None:
    with node.node.waiters.waiting(keys, "list", timeout_ms) as waiter:
        while (key := await waiter.next_key()) is not None:
            if (reply := await call(node, f"LPOP {key}")) != b"$-1\r\n":
                return reply.split()[1].decode()
    return None


async def line_up(nodes: Sequence[SimNode], *keys: str) -> list[asyncio.Task[str | None]]:
    waiters = []
    for node in nodes:
        waiters.append(node.spawn(pop(node, keys)))
        await asyncio.sleep(0.1)
    return waiters


def key_of(node: SimNode) -> str:
    return next(filter(node.node.ownership.is_primary, map("k{}".format, range(1_000))))


def record_requests(world: World) -> list[str]:
    requests: list[str] = []
    for node in world.nodes.values():
        node._record = lambda request, *_: requests.append(request)  # type: ignore[method-assign]
    return requests


@pytest.mark.slow
def test_idle_waiters_cost_a_message_a_second_and_a_push_wakes_one() -> None:
    @on(3)
    async def _(world: World) -> None:
        n1, n2, n3 = world.nodes.values()
        key, requests = key_of(n1), record_requests(world)
        waiters = [n2.spawn(pop(n2, [key])) for _ in range(1_500)]
        await asyncio.sleep(10)
        assert set(requests) == {"enqueue"}
        assert len(requests) <= 12
        requests.clear()
        await call(n3, f"RPUSH {key} a")
        await asyncio.sleep(0.5)
        assert [each.result() for each in waiters if each.done()] == ["a"] == [waiters[0].result()]
        assert [requests.count(each) for each in ("wake", "forward")] == [1, 2]
        # The pop is confirmed again if it takes another lane while the push is on its way.
        assert requests.count("replicate") in (2, 3)
        for waiter in waiters:
            waiter.cancel()
        await asyncio.sleep(5)
        assert not n1.node.shard.changes.listeners
        assert not [*n2.node.waiters._tasks, *n1.node.waiters._tasks]
        assert not n2.node.shard.budgets.by_resource["pop waiters"].total


def test_pops_that_time_out_write_nothing() -> None:
    @on(3)
    async def _(world: World) -> None:
        keys, requests = list(map(key_of, world.nodes.values())), record_requests(world)
        for _ in range(5):
            assert await pop(world.nodes["n1"], keys, 1_000) is None
        assert set(requests) == {"enqueue"}


@pytest.mark.parametrize("fault", ["none", "crash", "drain", "stall", "restart", "join"])
def test_waiters_keep_their_order_when_the_primary_changes(fault: str) -> None:
    @on(3)
    async def _(world: World) -> None:
        n1, n2, n3 = world.nodes.values()
        keys = list(filter(n1.node.ownership.is_primary, map("k{}".format, range(30))))
        waiters = await line_up([n2, n3, n3, n2, n3], *keys)
        if fault in ("crash", "restart"):
            world.crash("n1")
        if fault in ("restart", "join"):
            world.start("n1" if fault == "restart" else "n4")
            await world.until_whole(60)
        elif fault == "drain":
            await world.drain(n1)
        elif fault == "stall":
            await world.stand_still(n1, 5)
        await asyncio.sleep(3)
        for key, waiter in zip(keys, waiters[:2], strict=False):
            await call(n2, f"RPUSH {key} {key}")
            assert await asyncio.wait_for(waiter, 0.2) == key
        await call(n3, f"RPUSH {keys[-1]} a b c")
        assert await asyncio.wait_for(asyncio.gather(*waiters[2:]), 0.5) == ["a", "b", "c"]


@pytest.mark.parametrize("fault", ["crash", "stall", "unused turn"])
def test_a_waiter_on_a_failed_node_does_not_hold_up_the_line(fault: str) -> None:
    @on(3)
    async def _(world: World) -> None:
        n1, n2, n3 = world.nodes.values()
        key = key_of(n1)

        async def crash_when_called() -> None:
            with n2.node.waiters.waiting([key], "list", None) as waiter:
                await waiter.next_key()
                await asyncio.sleep(0.1)
                world.crash("n2")
                await asyncio.Event().wait()

        n2.spawn(crash_when_called() if fault == "unused turn" else pop(n2, [key]))
        await asyncio.sleep(0.1)
        [second] = await line_up([n3], key)
        if fault == "crash":
            world.crash("n2")
        elif fault == "stall":
            n2.process.is_suspended = True
        began = now()
        await call(n1, f"RPUSH {key} a")
        assert await second == "a"
        assert now() - began < SESSION_MS / 1_000 + 0.5


def test_a_lost_wake_up_is_made_up_for() -> None:
    @on(3)
    async def _(world: World) -> None:
        n1, n2, _n3 = world.nodes.values()
        key = key_of(n1)
        [waiter] = await line_up([n2], key)
        world.delays["n1", "n2"] = 3_600
        pushing = n1.spawn(call(n1, f"RPUSH {key} a"))
        await asyncio.sleep(0.1)
        world.delays.clear()
        await pushing
        assert await asyncio.wait_for(waiter, 3) == "a"


@pytest.mark.slow
def test_a_waiter_without_a_cluster_gets_an_error() -> None:
    @on(3)
    async def _(world: World) -> None:
        n1, n2, n3 = world.nodes.values()
        [waiter] = await line_up([n2], key_of(n1))
        n2.node.ownership.min_members = 2
        world.network.part([n2.address], [n1.address, n3.address])
        with pytest.raises(CacheServiceError):
            await asyncio.wait_for(waiter, PATIENCE_MS / 1_000 + 10)


@pytest.mark.parametrize("is_used", [True, False])
def test_an_advisory_turn_lasts_until_the_pop_or_briefly(is_used: bool) -> None:
    @on(2)
    async def _(world: World) -> None:
        n1, n2 = world.nodes.values()
        key = key_of(n1)
        with n2.node.waiters.waiting([key], "list", None, is_advisory=True) as first:
            await asyncio.sleep(0.1)
            [second] = await line_up([n1], key)
            await call(n1, f"RPUSH {key} a b")
            assert await first.next_key() == key
        began = now()
        if is_used:
            await call(n2, f"LPOP {key}")
        assert await second == ("b" if is_used else "a")
        assert (now() - began < ADVISORY_MS / 1_000) == is_used


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *in_simulation(range(2, SEEDS // 4))])
def test_each_job_is_taken_once_while_other_nodes_come_and_go(seed: int) -> None:
    @on(4, seed)
    async def _(world: World) -> None:
        random, keys = Random(seed), [f"q{number}" for number in range(4)]
        steady = [world.nodes["n1"], world.nodes["n2"]]
        taken: list[str] = []

        async def work(node: SimNode, timeout_ms: int | None) -> None:
            while True:
                if job := await pop(node, random.sample(keys, 4), timeout_ms):
                    taken.append(job)

        async def produce() -> None:
            for job in range(150):
                await call(random.choice(steady), f"RPUSH {random.choice(keys)} {job}")
                await asyncio.sleep(random.choice([0, 0, 0.01, 0.5]))

        timeout_ms = 1_000 if seed % 2 else None
        workers = [node.spawn(work(node, timeout_ms)) for node in steady * 3]
        producing = asyncio.create_task(produce())
        while not producing.done():
            await asyncio.sleep(random.uniform(0, 3))
            victim, fault = random.choice(["n3", "n4"]), random.choice(["crash", "drain", "stall"])
            if fault == "stall":
                await world.stand_still(world.nodes[victim], 2)
            elif fault == "drain":
                await world.drain(world.nodes[victim])
            else:
                world.crash(victim)
            await asyncio.sleep(random.uniform(0, 3))
            if victim not in world.nodes:
                world.start(victim)
            await world.until_whole(60)
        await producing
        await asyncio.sleep(3)
        assert not [each.result() for each in workers if each.done()]
        assert sorted(map(int, taken)) == list(range(150))
