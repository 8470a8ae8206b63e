"""Nodes bring back the last copies of entries, but none that the others have removed without finding it."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from unittest.mock import patch

import pytest

from cacheservice.errors import NoOwnerReachable
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.operations import Increment, Set
from tests.simulation import redis_commands
from tests.simulation.absences import Site, on_site
from tests.simulation.rounds import keys_of, standing_still, start, stop
from tests.simulation.scans import clear_by_script, pages

pytestmark = pytest.mark.slow

Absence = Callable[[Site, str], AbstractAsyncContextManager[None]]
"""While its body runs, the key's owners are away with its only copies."""


def owners_of(site: Site, key: str) -> list[str]:
    return site.host.node.ownership.holders(key).targets


@asynccontextmanager
async def a_pause(site: Site, key: str) -> AsyncIterator[None]:
    """One owner pauses while the others, which have drained, join again."""
    site.world.restart_ms, paused = 0, owners_of(site, key)[0]
    others = sorted(site.world.nodes.keys() - {paused})
    await stop(site, others)
    await start(site, others)
    await site.until(lambda: site.configuration.members == site.world.nodes.keys())
    async with standing_still(site, paused):
        await site.until(lambda: paused not in site.configuration.records)
        yield


@asynccontextmanager
async def slow_stops(site: Site, key: str) -> AsyncIterator[None]:
    owners = owners_of(site, key)
    await stop(site, owners, seconds=1)
    await site.until(lambda: site.configuration.given_up_away == sorted(owners))
    yield
    await start(site, owners)


@asynccontextmanager
async def a_slow_stop_during_a_pause(site: Site, key: str) -> AsyncIterator[None]:
    """Of three nodes, this leaves a minority."""
    site.world.restart_ms, (stopping, paused) = 0, owners_of(site, key)
    async with standing_still(site, paused):
        await stop(site, [stopping], seconds=1)
        await site.until(lambda: len(site.configuration.records) == 1)
        while site.host.node.ownership.is_contested:  # It refuses edits until it has waited for the other.
            await site.host.serve(Increment("counter"), 5_000)
            await asyncio.sleep(1)
        yield
        await start(site, [stopping])
        await site.until(lambda: stopping in site.configuration.members)
        await asyncio.sleep(3)


async def fill_colocated(site: Site, name: str) -> list[str]:
    await stop(site, names := sorted(site.world.nodes))
    site.world.colocated = (name,)
    await start(site, names)
    await site.world.until_whole(120)
    await site.write(keys := keys_of(f"{name}:old"))
    return keys


async def clear_by_scan(site: Site, prefix: str) -> None:
    async for keys in pages(site.world, "Scan", prefix, site.host.node_id):
        await site.write(keys, deletes=True)


@pytest.mark.parametrize("absence", [a_pause, slow_stops, a_slow_stop_during_a_pause])
@pytest.mark.parametrize("by_script", [True, False], ids=["script", "scan"])
def test_a_colocated_namespace_stays_cleared(absence: Absence, by_script: bool) -> None:
    async def story(site: Site) -> None:
        keys, prefix = await fill_colocated(site, "page"), "page:"
        async with absence(site, keys[0]):
            assert await site.lost(keys) == keys
            if by_script:
                await clear_by_script(site.world, prefix, site.host.node_id)
            else:
                await clear_by_scan(site, prefix)
        await site.world.until_whole(120)
        assert await site.lost(keys) == keys

    on_site(story)


@pytest.mark.parametrize("absence", [a_pause, slow_stops, a_slow_stop_during_a_pause])
def test_a_colocated_namespace_that_never_evicts_waits_for_its_holders(absence: Absence) -> None:
    async def story(site: Site) -> None:
        keys = await fill_colocated(site, "job")
        async with absence(site, keys[0]):
            assert await site.refused(keys) == keys
            with pytest.raises(NoOwnerReachable):
                await clear_by_script(site.world, "job:", site.host.node_id)
        await site.world.until_whole(120)
        assert not await site.lost(keys)

    on_site(story)


def test_the_scan_of_a_colocated_namespace_outlasts_its_primary() -> None:
    async def story(site: Site) -> None:
        keys = await fill_colocated(site, "page")
        async with a_pause(site, keys[0]):
            await clear_by_scan(site, "page:")
            site.crash(primary := site.host.node.ownership.primary_of(keys[0]))
            await site.until(lambda: primary not in site.configuration.records)
        await site.world.until_whole(120)
        assert await site.lost(keys) == keys

    on_site(story, 4)


def test_a_primary_warns_if_it_has_no_room_for_the_last_copies(caplog: pytest.LogCaptureFixture) -> None:
    async def story(site: Site) -> None:
        async def fill(name: str) -> None:
            for number in range(100):
                await site.host.serve(Set(f"job:{name}:{number}", bytes(4_000)), 2_000)

        await fill("old")
        async with a_pause(site, "job:old:0"):
            await fill("new")
        await site.world.until_whole(120)

    # No namespace is left to lend much memory.
    policies = dict.fromkeys(("job", *"abcdefgh"), NamespacePolicy(is_noeviction=True))
    with patch.object(
        Namespaces, "noeviction_digest", return_value=0
    ):  # As in a roll from an earlier version.
        on_site(story, max_bytes=1_000_000, shared=list(policies), namespaces=Namespaces(by_name=policies))
    assert "dropping noeviction entries" in caplog.text


@pytest.mark.parametrize("absence", [a_pause, slow_stops])
def test_edits_and_transactions_that_find_no_entry_are_not_undone(absence: Absence) -> None:
    edits = {
        "HSET {} a 1": "HDEL {} a",
        "SADD {} a": "SREM {} a",
        "ZADD {} 1 a": "ZREM {} a",
        "RPUSH {} a": "LTRIM {} 1 0",
        "SET {} a": "GETDEL {}",
        "SET {} b": "PEXPIRE {} 1",
        "INCRBY {} 7": "UNLINK {}",
    }

    async def story(site: Site) -> None:
        keys = [f"page:{{a}}{number}" for number in range(len(edits))]
        for key, command in zip(keys, edits, strict=True):
            await redis_commands.call(site.host, command.format(key))
        await site.write(["page:{a}kept"])
        async with absence(site, keys[0]):
            assert await site.lost(["page:{a}kept"])
            for key, command in zip(keys, edits.values(), strict=True):
                await redis_commands.call(site.host, command.format(key))
        await site.world.until_whole(120)
        assert not await site.lost(["page:{a}kept"])
        assert await redis_commands.call(site.host, f"EXISTS {' '.join(keys)}") == b":0\r\n"

    on_site(story, 5)
