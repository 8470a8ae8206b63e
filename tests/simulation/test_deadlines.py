"""Only a node's own lateness counts against it, and not the haste of callers or the amount of their work."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import islice
from typing import Any

import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Delete, Get, Set
from cacheservice.node.tasks import resolve
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.scenarios import key_of, simulate
from tests.simulation.workload import serve_columns
from tests.simulation.world import SimNode, World

HURRIED: dict[str, Callable[[SimNode, str], Awaitable[object]]] = {
    "get": lambda host, key: host.serve(Get(key), 60),
    "columns": lambda host, key: serve_columns(host, Get(key), 60),
    "set": lambda host, key: host.serve(Set(key, b"v"), 60),
    "invalidation": lambda host, key: host.node.invalidations.invalidate(RangeKind.PREFIX, key, 60),
}


async def accused_during(host: SimNode, request: Callable[[int], Awaitable[object]]) -> set[str]:
    """Begins 25 requests a second, for five seconds."""

    async def call(number: int) -> None:
        with suppress(CacheServiceError):
            await request(number)

    accused: set[str] = set()
    for number in range(125):
        host.spawn(call(number))
        await asyncio.sleep(0.04)
        accused |= host.node.agreement.lateness.accused
    return accused


@pytest.mark.parametrize("name", HURRIED)
def test_short_deadlines_get_no_node_excluded(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        host, key = world.nodes["n1"], key_of(world, "n3", "n2")
        call, term = host._call, host.node.ownership.term

        async def expire_unsent(node_id: str, timeout_ms: int, *rest: Any, **options: Any) -> object:
            if node_id == "n3" and timeout_ms < 60:
                await asyncio.sleep(timeout_ms / 1_000)
                raise PeerUnreachable(node_id, "timed out", maybe_executed=False)
            return await call(node_id, timeout_ms, *rest, **options)

        monkeypatch.setattr(host, "_call", expire_unsent)
        assert not await accused_during(host, lambda _: HURRIED[name](host, key))
        assert host.node.ownership.term == term

    simulate(3, story)


def test_answered_reads_outweigh_a_few_that_are_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        host, key = world.nodes["n1"], key_of(world, "n3", "n2")
        call = host._call

        async def lose(node_id: str, timeout_ms: int, *rest: Any, **options: Any) -> object:
            if timeout_ms == 333:
                raise PeerUnreachable(node_id, "timed out", maybe_executed=True)
            return await call(node_id, timeout_ms, *rest, **options)

        monkeypatch.setattr(host, "_call", lose)
        assert not await accused_during(host, lambda n: host.serve(Get(key), 5_000 if n % 10 else 666))
        assert host.node.stats.failovers > 10

    simulate(3, story)


def test_answered_reads_do_not_excuse_late_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(world: World) -> None:
        host, read, written = world.nodes["n1"], key_of(world, "n3", "n2"), key_of(world, "n1", "n3")
        replicate = host.replicate

        async def hold_up(*arguments: Any, **options: Any) -> list[int]:
            versions = await replicate(*arguments, **options)
            await asyncio.sleep(0.3 if arguments[0] == "n3" else 0)
            return versions

        def request(number: int) -> Awaitable[object]:
            return host.serve(Get(read) if number % 15 else Set(written, b"v"), 5_000)

        monkeypatch.setattr(host, "replicate", hold_up)
        assert await accused_during(host, request) == {"n3"}

    simulate(3, story)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("per_second", "accused"),
    [(11_000, set()), (2_000, {"n3"}), (1, {"n3"})],
    ids=["healthy", "starved", "silent"],
)
def test_a_queue_of_writes_counts_only_against_a_replica_that_works_it_off_slowly(
    per_second: int, accused: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(world: World) -> None:
        host, turn = world.nodes["n1"], asyncio.Lock()
        replicate = host.replicate
        keys = (key for key in map(str, range(100_000)) if host.ring.owners(key, 2) == ("n1", "n3"))

        async def in_turn(node_id: str, changes: list[Any], **options: Any) -> list[int]:
            async with turn:
                await asyncio.sleep(len(changes) / per_second)
            return await replicate(node_id, changes, **options)

        async def delete(batch: list[str]) -> None:
            while True:
                await resolve(host.node.coordinator.execute([Delete(key) for key in batch], 30_000))

        monkeypatch.setattr(host, "replicate", in_turn)
        callers = [host.spawn(delete(list(islice(keys, 500)))) for _ in range(14)]
        await asyncio.sleep(3.5)
        assert host.node.agreement.lateness.accused == accused
        assert not any(caller.done() for caller in callers)

    simulate(3, story)


@pytest.mark.parametrize(("seconds", "is_excluded"), [(0.3, False), (0.7, True)])
@pytest.mark.parametrize("last_sign", ["a write", "a term"])
def test_an_overdue_write_gets_a_replica_excluded_only_after_the_usual_silence(
    last_sign: str, seconds: float, is_excluded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def story(world: World) -> None:
        host, key = world.nodes["n1"], key_of(world, "n1", "n3")
        replicate, ownership = host.replicate, host.node.ownership
        world.network.max_delay_ms = 1

        async def hold_up(node_id: str, changes: list[Any], **options: Any) -> list[int]:
            await asyncio.sleep(1.5 if changes[0].key == key else 0)
            return await replicate(node_id, changes, **options)

        monkeypatch.setattr(host, "replicate", hold_up)
        host.spawn(host.serve(Set(key, b"v"), 5_000))
        pause = asyncio.create_task(asyncio.sleep(0.45))
        await asyncio.sleep(0.3)
        if last_sign == "a write":
            await host.serve(Set(f"{{{key}}}", b"v"), 5_000)
        else:
            term = ownership.term
            host.node.agreement.end_term(term, "n2")
            await host.spawn(host.node.proposer.review())
            assert ownership.term != term
        await pause
        await world.stand_still(world.nodes["n3"], seconds)
        assert ("n3" not in ownership.configuration.members) is is_excluded

    simulate(3, story)


def test_a_hanging_node_is_excluded_although_all_callers_are_hurried() -> None:
    async def story(world: World) -> None:
        host = world.nodes["n1"]
        stall = asyncio.create_task(world.stand_still(world.nodes["n3"], 10))
        await accused_during(host, lambda _: HURRIED["invalidation"](host, "a:"))
        assert host.node.ownership.configuration.members == {"n1", "n2"}
        stall.cancel()

    simulate(3, story)


def test_an_invalidation_outlasts_a_hanging_node_within_one_attempt_of_a_client() -> None:
    async def story(world: World) -> None:
        host = world.nodes["n1"]
        world.network.max_delay_ms = 1
        stall = asyncio.create_task(world.stand_still(world.nodes["n3"], 10))
        done = await host.spawn(host.node.invalidations.invalidate(RangeKind.TAG, "t", 500))
        assert done.unreachable == ("n3",)
        stall.cancel()

    simulate(3, story)
