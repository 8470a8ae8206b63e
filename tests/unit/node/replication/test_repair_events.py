"""Near caches refuse entries below an announced version, so a repair must not announce too high a one."""

import pytest

from cacheservice.node.shard.events import ChangeEvent
from tests.unit.node.nodes import Cluster, key_owned_by


@pytest.mark.parametrize("is_dead", [False, True], ids=["hints", "comparison"])
@pytest.mark.parametrize("watched", ["n1", "n2"])
async def test_a_repaired_entry_can_be_cached_again(cluster: Cluster, watched: str, is_dead: bool) -> None:
    key = key_owned_by("n1", "n2", "n3")
    await cluster.write("n1", key, b"old")
    events = cluster.nodes[watched].events
    backlog = events.backlog(lambda: None)
    with events.watched((), backlog):
        await cluster.exclude("n1")
        written = await cluster.write("n2", key, b"new")
        if is_dead:
            cluster.gossip()
            await cluster.until(lambda: cluster.nodes["n2"].is_balanced)
        await cluster.heal()
        # A late hint has the entry sent to a replica that already holds it.
        cluster.nodes["n1"].hinted_handoff.take_over([key])
        await cluster.settle()
    announced = [notification.event for notification, _ in iter(backlog.take, None)]
    assert max(each.version for each in announced if isinstance(each, ChangeEvent)) == written.version
