"""Rounds of changes of every kind, and the stops and pauses between them."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from cacheservice.errors import NoOwnerReachable
from cacheservice.node.operations import Get, Set
from cacheservice.node.tombstones.tombstones import RangeKind
from tests.simulation.absences import RETAINED, Site
from tests.simulation.restarts import TIMEOUT_MS
from tests.simulation.scenarios import call

CARTS = [key for key in RETAINED if key.startswith("cart:")]


def keys_of(name: str) -> list[str]:
    return [f"{name}:{number}" for number in range(20)]


async def prepare(site: Site) -> None:
    """Writes the entries that `change` changes, for the rounds "a" and "b"."""
    site.world.stated_entries = 0
    for name in "ab":
        for kind in ("deleted", "replaced", "expired", "prefixed", "job:done"):
            await site.write(keys_of(f"{kind}:{name}"))
        await site.write(keys_of(f"tagged:{name}"), tags=(name,))


async def change(site: Site, name: str, via: str) -> None:
    """Has the node acknowledge each kind of change, and leaves no tombstone of a key."""
    node = site.node(via)
    await call(site.world, via, Get("item:0"))
    done, new = (
        [] if node.ownership.is_contested else keys_of(f"job:{each}:{name}") for each in ("done", "new")
    )
    await site.write(keys_of(f"deleted:{name}") + done, deletes=True, via=via)  # A half would hold jobs up.
    await site.write(keys_of(f"replaced:{name}") + new, via=via)
    brief = [Set(key, b"brief", ttl_ms=1) for key in keys_of(f"expired:{name}")]
    await node.forwarder.execute(brief, timeout_ms=TIMEOUT_MS)
    await node.invalidations.invalidate(RangeKind.PREFIX, f"prefixed:{name}", TIMEOUT_MS)
    with suppress(NoOwnerReachable):  # While journaled keys are refused, it removes only the others.
        await node.invalidations.invalidate(RangeKind.TAG, name, TIMEOUT_MS)
    for kind in ("expired", "prefixed", "tagged"):
        site.allowed |= {key: {None} for key in keys_of(f"{kind}:{name}")}
    assert all(len(values) == 1 for values in site.allowed.values())
    for host in site.world.nodes.values():
        for key in site.allowed:
            host.node.shard.tombstones.forget(key)


async def check(site: Site, may_miss: Sequence[str] = ()) -> None:
    """Waits until all nodes are back, and fails unless each key has its last acknowledged state."""
    await site.settle()
    assert not set(await site.lost(list(site.allowed))) - set(may_miss)


async def check_exact(site: Site) -> None:
    await check(site)
    assert not site.configuration.flushes


@asynccontextmanager
async def standing_still(site: Site, *node_ids: str) -> AsyncIterator[None]:
    world = site.world
    pauses = [asyncio.create_task(world.stand_still(world.nodes[each], 9_999)) for each in node_ids]
    await asyncio.sleep(2)
    yield
    for pause in pauses:
        pause.cancel()
    await asyncio.wait(pauses)


async def stop(site: Site, node_ids: Sequence[str], *, in_turn: bool = False, seconds: float = 60) -> None:
    for group in [[each] for each in node_ids] if in_turn else [node_ids]:
        await asyncio.gather(*(site.world.drain(site.world.nodes[each], seconds) for each in group))


async def start(site: Site, node_ids: Sequence[str], pause: float = 0) -> None:
    for node_id in node_ids:
        site.world.start(node_id)
        await asyncio.sleep(pause)
