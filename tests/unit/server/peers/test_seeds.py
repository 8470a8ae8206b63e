"""How often the seeds are looked up, in virtual time."""

import asyncio
from collections import Counter
from typing import Any

from cacheservice.server.peers.seeds import Seeds
from tests.simulation.virtual_time import run


def test_a_name_is_looked_up_again_and_an_address_is_not() -> None:
    lookups: Counter[str] = Counter()

    async def look_up(host: str, port: int, **_: object) -> list[tuple[tuple[str, int]]]:
        lookups[host] += 1
        return [(("10.0.0.1", port),)]

    async def story() -> None:
        loop: Any = asyncio.get_running_loop()
        loop.getaddrinfo = look_up
        await asyncio.wait(
            [asyncio.create_task(Seeds(["10.0.0.1:1", "pods:1"], [], lambda _: None).watch())], timeout=20
        )

    run(story())
    assert lookups["10.0.0.1"] == 1
    assert lookups["pods"] > 4
