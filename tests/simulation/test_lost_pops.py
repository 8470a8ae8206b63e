"""A pop whose caller still waits is not lost, whichever node pauses and for however long."""

import asyncio
import re
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from random import Random

import pytest

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError, NotReady, OutcomeUnknown, Overloaded
from cacheservice.node.changes import Change
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import CollectionWritten, Operation, Result, TransactionResult
from cacheservice.resp.transaction import build
from cacheservice.server.codecs import collections
from cacheservice.v1 import collections_pb2 as pb
from tests.simulation.marks import SEEDS, in_simulation
from tests.simulation.network import Lane
from tests.simulation.redis_commands import call
from tests.simulation.restarts import simulate
from tests.simulation.world import SimNode, World

TIMEOUT_MS = 5_000
JOBS = 120
"""Number of jobs in each of the list, the set, the sorted set, and the keys for GETDEL."""
POPS = [
    "RPOP {q}list",
    "BLPOP {q}list 0",
    "LMOVE {q}list {q}moved LEFT RIGHT",
    "LRANGE {q}list 0 1; LTRIM {q}list 2 -1",
    "RPOP {q}list; ZPOPMAX {q}sorted",
    "SPOP {q}set",
    "BZPOPMIN {q}sorted 0",
    "GETDEL {q}job",
    "EVAL return(redis.call('spop',KEYS[1])) 1 {q}set",
    "ListPop",
    "ListPop with an idempotency key",
]


def operation_of(pop: str, number: int) -> Operation:
    if pop.startswith("ListPop"):
        request = driver_pb2.ListPopRequest(key="{q}list")
        if pop != "ListPop":
            request.options.idempotency_key = b"%d" % number
        return collections.decode(request)
    return build([each.encode().split() for each in pop.replace("}job", f"}}{number}").split(";")], 2, 0)


def jobs_in(result: Result | bytes) -> list[bytes]:
    if isinstance(result, CollectionWritten):
        return [each for each in result.response.elements if each != b"other"]
    reply = b"".join(result.response) if isinstance(result, TransactionResult) else result
    return re.findall(rb"job-\w+", reply) if isinstance(reply, bytes) else []


async def expire_records(node: SimNode) -> None:
    while True:
        await asyncio.sleep(1)
        while node.node.shard.completions.expire(node.clock.now_ms()):
            pass


def roles_of(world: World) -> dict[str, SimNode]:
    holders = world.nodes["n1"].node.ownership.holders("{q}list")
    [other] = world.nodes.keys() - {holders.primary, *holders.replicas}
    named = {"primary": holders.primary, "replica": holders.replicas[0], "other": other}
    return {role: world.nodes[node_id] for role, node_id in named.items()}


def add_slow_lane(node: SimNode, seconds: float, takes_it: Callable[[Change], bool]) -> None:
    """Has some requests to replicas wait on the node, as large ones do on their own connection."""
    replicate, lanes = node.replicate, {False: Lane(), True: Lane()}

    async def send(request, is_slow):
        with closing(request):
            await asyncio.sleep(seconds if is_slow else 0)
            return await request

    node.lane = lambda _, changes: lanes[takes_it(changes[0])]
    node.replicate = lambda node_id, changes, **options: node.spawn(
        send(replicate(node_id, changes, **options), takes_it(changes[0]))
    )


class Queues:
    """Jobs in all kinds of entries, and workers that wait for each result."""

    def __init__(self, world: World, random: Random) -> None:
        self.pushed: list[bytes] = []
        self.taken: list[bytes] = []
        self.errors: list[CacheServiceError] = []
        self.is_working = True
        self._world = world
        self._random = random
        self._numbers = Counter[str]()

    async def fill(self) -> None:
        jobs = {kind: [f"job-{kind}{number}" for number in range(JOBS)] for kind in "lszk"}
        self.pushed = [job.encode() for each in jobs.values() for job in each]
        node = self._world.nodes["n1"]
        await call(node, " ".join(["RPUSH {q}list", *jobs["l"]]))
        await call(node, " ".join(["SADD {q}set", *jobs["s"]]))
        await call(node, " 1 ".join(["ZADD {q}sorted", *jobs["z"]]))
        await call(node, " ".join(["MSET", *[f"{{q}}{at} {job}" for at, job in enumerate(jobs["k"])]]))

    async def work(self, node: SimNode, pop: str) -> None:
        while self.is_working and self._numbers[pop] < JOBS:
            self._numbers[pop] += 1
            [result] = await node.serve(operation_of(pop, self._numbers[pop] - 1), TIMEOUT_MS)
            if isinstance(result, CacheServiceError):
                self.errors.append(result)
            self.taken += jobs_in(result)
            await asyncio.sleep(self._random.uniform(0, 0.002))

    async def check(self, node_id: str = "n1") -> None:
        """Each job has reached one worker or is still there."""
        reads = ["LRANGE {q}list 0 -1", "SMEMBERS {q}set", "ZRANGE {q}sorted 0 -1"]
        reads.append(" ".join(["MGET", *[f"{{q}}{at}" for at in range(JOBS)]]))
        left = [job for read in reads for job in jobs_in(await call(self._world.nodes[node_id], read))]
        assert sorted(self.taken + left) == sorted(self.pushed)
        assert self.taken
        assert left
        assert not self._world.bugs


def story(seed: int, called: str, paused: str, seconds: float, *, is_noeviction: bool = False) -> Queues:
    """Workers pop through one node while others pause. Fails if a job is lost or delivered twice."""
    done: list[Queues] = []

    async def play(world: World) -> None:
        random, roles = Random(seed), roles_of(world)
        queues = Queues(world, random)
        for node in world.nodes.values():
            node.spawn(expire_records(node))
        await queues.fill()
        workers = [roles[called].spawn(queues.work(roles[called], pop)) for pop in POPS]
        await asyncio.sleep(random.uniform(0.02, 0.04))
        queues.is_working = False
        await asyncio.gather(*[world.stand_still(roles[role], seconds) for role in paused.split()])
        await asyncio.gather(*workers)
        await world.until_whole(120)
        await queues.check()
        done.append(queues)

    simulate(seed, 3, play, has_disks=False, is_noeviction=is_noeviction)
    return done[0]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 10))])
@pytest.mark.parametrize("seconds", [7, *in_simulation([20]), 70])
@pytest.mark.parametrize("paused", ["other", "primary", "replica"])
@pytest.mark.parametrize("called", ["other", "primary", "replica"])
def test_no_job_is_lost_when_a_node_pauses(called: str, paused: str, seconds: int, seed: int) -> None:
    errors = story(seed, called, paused, seconds).errors
    # The lack of a record proves nothing after a minute.
    if seconds < 60:
        assert not [each for each in errors if isinstance(each, OutcomeUnknown)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 10))])
@pytest.mark.parametrize("paused", ["primary replica", "primary replica other"])
def test_no_job_is_lost_when_all_holders_pause(paused: str, seed: int) -> None:
    story(seed, "other", paused, 7)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 10))])
@pytest.mark.parametrize("called", ["other", "replica"])
def test_no_job_is_lost_and_no_call_fails_when_the_primary_crashes(called: str, seed: int) -> None:
    async def play(world: World) -> None:
        random, roles = Random(seed), roles_of(world)
        queues = Queues(world, random)
        await queues.fill()
        await asyncio.sleep(10)  # A node cannot rule out attempts from about the time of its start.
        add_slow_lane(roles["primary"], 0.02, lambda change: change.version % 3 == 0)
        commands = [*POPS, "RPUSH {q}list other", "SADD {q}set other", "INCR {q}count"]
        workers = [roles[called].spawn(queues.work(roles[called], each)) for each in commands]
        await asyncio.sleep(random.uniform(0.02, 0.2))
        queues.is_working = False
        world.crash(roles["primary"].node_id)
        await asyncio.gather(*workers)
        await queues.check(roles[called].node_id)
        assert not queues.errors

    simulate(seed, 3, play, has_disks=False)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *in_simulation(range(1, SEEDS // 10))])
@pytest.mark.parametrize("seconds", [*in_simulation([20]), 90])
def test_no_job_that_never_evicts_is_lost_while_its_key_is_refused(seconds: int, seed: int) -> None:
    story(seed, "other", "primary replica", seconds, is_noeviction=True)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *in_simulation(range(2, SEEDS // 4))])
def test_no_job_is_lost_while_an_overload_gets_healthy_nodes_excluded(seed: int) -> None:
    async def play(world: World) -> None:
        random, queues = Random(seed), Queues(world, Random(seed))
        await queues.fill()
        workers = [node.spawn(queues.work(node, pop)) for node in world.nodes.values() for pop in POPS[-3:]]
        terms = world.nodes["n1"].node.ownership.term
        for _ in range(6):
            await asyncio.sleep(random.uniform(0, 0.02))
            await world.stand_still(random.choice(list(world.nodes.values())), random.uniform(0.6, 2.5))
        queues.is_working = False
        await asyncio.gather(*workers)
        await world.until_whole(120)
        assert world.nodes["n1"].node.ownership.term > terms
        await queues.check()

    simulate(seed, 3, play, has_disks=False)


@pytest.mark.slow
@pytest.mark.parametrize(("size", "is_served"), [(100, True), (500_000, False)])
def test_a_burst_of_pops_waits_before_it_takes_large_elements(size: int, is_served: bool) -> None:
    async def play(world: World) -> None:
        primary, _, other = roles_of(world).values()
        for _ in range(40):
            await primary.serve(
                collections.decode(pb.ListPushRequest(key="{q}list", elements=[bytes(size)])), 5_000
            )
        world.delays[other.node_id, primary.node_id] = 0.3
        pops = [other.spawn(other.serve(operation_of("ListPop", 0), 3_000)) for _ in range(40)]
        pops[-1].cancel()
        results = [result for [result] in await asyncio.gather(*pops[:-1])]
        refused = [each for each in results if not isinstance(each, CollectionWritten)]
        assert all(isinstance(each, Overloaded) for each in refused)
        assert (not refused) == is_served
        assert await call(primary, "LLEN {q}list") == b":%d\r\n" % (len(refused) + 1)

    simulate(0, 3, play, has_disks=False)


@pytest.mark.slow
@pytest.mark.parametrize("pop", ["ListPop", "RPOP {q}list"])
@pytest.mark.parametrize("also_paused", ["", "replica primary"])
@pytest.mark.parametrize("others_acknowledge", [True, False])
def test_large_jobs_of_other_workers_do_not_displace_an_awaited_result(
    pop: str, also_paused: str, others_acknowledge: bool
) -> None:
    """While a caller's node pauses, others pop more than the records and their copies can hold."""

    async def play(world: World) -> None:
        roles = roles_of(world)
        primary, _, other = roles.values()

        async def push() -> None:
            request = pb.ListPushRequest(key="{q}list", elements=[b"job-1".ljust(600_000)])
            await primary.serve(collections.decode(request), TIMEOUT_MS)

        async def take(node: SimNode, own_id: int = 0) -> list[bytes]:
            operation = operation_of("ListPop" if own_id else pop, 0)
            operation.request_id = own_id or operation.request_id
            [result] = await node.serve(operation, TIMEOUT_MS)
            assert not isinstance(result, CacheServiceError), result
            return jobs_in(result)

        for _ in range(9):
            await push()
        world.delays[other.node_id, primary.node_id] = 0.2
        awaited = [other.spawn(take(other)) for _ in range(2)]
        await asyncio.sleep(0.1)
        world.delays.clear()
        pause = asyncio.ensure_future(world.stand_still(other, 50))
        taken = []
        for number in range(130):
            await push()
            taken += await take(primary, 0 if others_acknowledge else 10**9 + number)
        assert not pause.done()
        for role in also_paused.split():
            await world.stand_still(roles[role], 7)
            await asyncio.sleep(5)
        await pause
        for each in awaited:
            taken += await each
        await world.until_whole(120)
        assert len(taken) == 132
        assert await call(primary, "LLEN {q}list") == b":7\r\n"

    simulate(0, 3, play, has_disks=False)


@pytest.mark.slow
@pytest.mark.parametrize("pause", [0, 7])
def test_a_burst_of_redis_workers_takes_no_more_than_the_holders_can_keep(pause: int) -> None:
    """The jobs are larger than all records together, and the results are slow to arrive."""

    async def play(world: World) -> None:
        primary, _, other = roles_of(world).values()
        for _ in range(150):
            request = pb.ListPushRequest(key="{q}list", elements=[b"job-1".ljust(500_000)])
            await primary.serve(collections.decode(request), TIMEOUT_MS)
        world.delays[other.node_id, primary.node_id] = 0.05
        pops = [other.spawn(other.serve(operation_of("RPOP {q}list", 0), TIMEOUT_MS)) for _ in range(150)]
        await asyncio.sleep(0.03)
        if pause:
            await world.stand_still(other, pause)
        results = [result for [result] in await asyncio.gather(*pops)]
        await world.until_whole(120)
        assert not [each for each in results if isinstance(each, OutcomeUnknown)]
        taken = sum(len(jobs_in(each)) for each in results)
        assert await call(primary, "LLEN {q}list") == b":%d\r\n" % (150 - taken)
        assert taken > 0 if pause else taken == 150

    simulate(0, 3, play, has_disks=False)


def test_a_node_that_wakes_executes_no_pop_that_had_not_arrived() -> None:
    async def play(world: World) -> None:
        primary, _, other = roles_of(world).values()
        await call(primary, "RPUSH {q}list job-1")
        world.delays[other.node_id, primary.node_id] = 2
        popping = other.spawn(call(other, "RPOP {q}list"))
        await asyncio.sleep(0.1)
        world.delays.clear()
        await world.stand_still(other, 20)
        with pytest.raises(NotReady, match="was not executed"):
            await popping
        assert await call(primary, "LLEN {q}list") == b":1\r\n"

    simulate(0, 3, play, has_disks=False)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["", "crash", "lost request"])
@pytest.mark.parametrize("later", ["RPUSH {q}list job-2", "LPOP {q}list"])
@pytest.mark.parametrize("pop", ["ListPop", "RPOP {q}list", "RPOP {q}list; SET {q}taken 1"])
def test_no_later_write_takes_a_job_from_the_replica_before_its_pop_has_arrived(
    pop: str, later: str, fault: str
) -> None:
    async def play(world: World) -> None:
        primary, _, other = roles_of(world).values()
        request = pb.ListPushRequest(key="{q}list", elements=[b"job-1".ljust(300_000)])
        await primary.serve(collections.decode(request), TIMEOUT_MS)
        replicate = primary.replicate

        async def lose_pop(node_id, changes, **options):
            if len(changes[0].completions) > 100_000:
                primary.replicate = replicate
                raise PeerUnreachable(node_id, "reset", maybe_executed=True)
            return await replicate(node_id, changes, **options)

        if fault == "lost request":
            primary.replicate = lose_pop
        add_slow_lane(primary, 0.2, lambda change: len(change.completions) > 100_000)
        popping = other.spawn(other.serve(operation_of(pop, 0), TIMEOUT_MS))
        await asyncio.sleep(0.05)
        writing = other.spawn(call(other, later))
        await asyncio.sleep(0.05)
        if fault == "crash":
            world.crash(primary.node_id)
        [result] = await popping
        jobs = jobs_in(result) + jobs_in(await writing) + jobs_in(await call(other, "LRANGE {q}list 0 -1"))
        assert sorted(job.strip() for job in jobs) == [b"job-1", b"job-2"][: 1 + ("PUSH" in later)]
        assert not world.bugs

    simulate(0, 3, play, has_disks=False)
