"""A command on many keys is refused as overload only if other clients use the buffers."""

import pytest

from tests.unit.frontends.resp.clients import redis_cluster
from tests.unit.server.internals import redis_listener_of

pytestmark = pytest.mark.slow

KEYS = 12_000


@pytest.mark.parametrize("name", ["k{}", "{{k{}}}"])
async def test_an_idle_node_takes_an_mset_that_fills_most_of_its_buffers(name: str) -> None:
    async with redis_cluster(max_buffer_memory="8MiB") as cluster:
        redis = await cluster.connect()
        command = ["MSET", *[arg for number in range(KEYS) for arg in (name.format(number), "v" * 150)]]
        assert await redis(command) == b"OK"
        assert await redis("DBSIZE") == KEYS


async def test_a_command_that_no_retry_could_fit_names_the_setting():
    async with redis_cluster(max_buffer_memory="8MiB") as cluster:
        redis = await cluster.connect()
        assert "with this max_buffer_memory" in await redis(["MGET", *map(str, range(2 * KEYS))])


async def test_many_parts_are_refused_while_others_use_the_buffers() -> None:
    async with redis_cluster() as cluster:
        redis, budget = await cluster.connect(), redis_listener_of(cluster.servers["n1"]).clients.budget
        command, others = ["MGET", *map(str, range(KEYS))], budget.limit - (4 << 20)
        budget.used += others
        assert "in flight" in await redis(command)
        budget.used -= others
        assert await redis(command) == [None] * KEYS
