"""If all nodes crash, they lose the jobs that have changed since their snapshots, and say so."""

import pytest

from cacheservice.node.cluster.availability import Cause
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.server.diagnostics.outages import assess
from cacheservice.server.diagnostics.status import facts_of
from tests.simulation.absences import on_site
from tests.simulation.restarts import snapshot_all, start_all, stop_all

pytestmark = pytest.mark.slow

JOBS = [f"job:{number}" for number in range(30)]
NAMESPACES = Namespaces(by_name={"job": NamespacePolicy(is_noeviction=True)})


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("end", ["crash", "together", "in turn"])
def test_a_loss_is_reported_after_a_crash_but_not_after_an_orderly_stop(end, seed):
    async def story(site):
        world, names = site.world, sorted(site.world.nodes)
        await site.write(JOBS)
        await snapshot_all(world)
        await site.write(JOBS[::2])
        if end == "crash":
            for name in names:
                site.crash(name)
        else:
            await stop_all(world, 0 if end == "together" else 30)
        await start_all(world, names, 0)
        await world.until_whole(120)
        assert await site.lost(JOBS) == (JOBS[::2] if end == "crash" else [])
        for name in names:
            causes = [each.cause for each in assess(facts_of(site.node(name))).warnings]
            assert (Cause.LOST in causes) == (end == "crash")

    on_site(story, 3, seed, namespaces=NAMESPACES)
