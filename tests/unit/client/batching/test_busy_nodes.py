"""Loads whose nodes are too busy for a moment to hear what has become of them."""

from typing import Any

import pytest

from cacheservice import Client
from cacheservice.v1 import cache_pb2 as pb
from tests.unit.client.internals import refuse_urgent_writes
from tests.unit.client.origin import Origin
from tests.waiting import until


@pytest.fixture
def accepted(cache: Client, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    accepted = refuse_urgent_writes(cache, monkeypatch)
    for module in ("upkeep", "single_flight"):
        monkeypatch.setattr(f"cacheservice.client.loading.{module}.RETRY_DELAYS_SECONDS", (0.001,) * 3)
    return accepted


async def test_a_loaded_value_is_stored_once_the_node_has_time(cache: Client, accepted: list[Any]) -> None:
    """Otherwise everybody who asks for it waits until the lease expires."""
    assert await cache.get_or_load("a", Origin(a=b"value").load) == b"value"
    await until(lambda: accepted)
    assert await cache.get("a") == b"value"


async def test_leases_are_released_once_the_node_has_time(cache: Client, accepted: list[Any]) -> None:
    keys, origin = list(map(str, range(100))), Origin()
    origin.error = OSError("no database")
    with pytest.raises(OSError, match="no database"):
        await cache.get_or_load_many(keys, origin.load_many)
    await until(lambda: accepted)
    assert [response.outcome for response in accepted] == [pb.RELEASE_LEASE_OUTCOME_RELEASED] * 100
