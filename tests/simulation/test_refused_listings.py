"""A listing with an integer cursor does not pass refused jobs off as missing."""

import asyncio

import pytest

from cacheservice.errors import NotReady
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.v1.cache_pb2 import ScanRequest
from tests.simulation.absences import on_site
from tests.simulation.restarts import TIMEOUT_MS
from tests.simulation.scans import scans_of

pytestmark = pytest.mark.slow

JOBS = [f"job:{number}" for number in range(30)]
NAMESPACES = Namespaces(by_name={"job": NamespacePolicy(is_noeviction=True)})


@pytest.mark.parametrize("read_only", [False, True], ids=["KEYS", "DBSIZE"])
def test_jobs_are_not_counted_while_some_are_refused(read_only):
    async def story(site):
        async def count(prefix):
            request = ScanRequest(prefix=prefix, page_size=1_000, read_only=read_only)
            return len(
                (await scans_of(site.world, site.host.node).page_at(0, request, TIMEOUT_MS)).found.keys
            )

        await site.write(JOBS)
        assert await count("job:") == len(JOBS)
        site.crash("n1")
        site.crash("n2")
        await asyncio.sleep(30)
        await site.write(["page:1"])
        assert await count("page:") == 1
        for prefix in "job:", "":
            with pytest.raises(NotReady, match="while some are refused"):
                await count(prefix)

    on_site(story, 3, 0, namespaces=NAMESPACES, has_disks=True)
