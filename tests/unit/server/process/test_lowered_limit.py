"""A container's memory limit that changes while the node runs."""

import pytest

from cacheservice.server.config import MiB, Settings
from cacheservice.server.process.lowered_limit import LoweredLimit
from cacheservice.server.process.sizing import max_memory_for_limit
from cacheservice.store import Store
from cacheservice.store.account import MemoryAccount


@pytest.mark.parametrize("workers", [1, 2])
@pytest.mark.parametrize("first", [640 * MiB, None])
def test_entries_get_what_they_would_after_a_start_with_that_limit(workers: int, first: int | None) -> None:
    settings = Settings.model_validate({"memory_limit": first, "max_memory": "300MiB"})
    store, limits = Store(settings.max_memory), [first and first * workers]
    lowered = LoweredLimit(settings, workers, MemoryAccount([store]), lambda: limits[-1])

    def room_under(limit: int | None) -> int:
        limits.append(limit and limit * workers)
        lowered.measure()
        while lowered.step():
            pass
        return store.limit

    assert room_under(first) == room_under(900 * MiB) == 300 * MiB
    assert room_under(384 * MiB) == max_memory_for_limit(settings, 384 * MiB) < 200 * MiB
    assert lowered.bytes == (256 * MiB if first else 0)
    assert 0 < room_under(MiB) < 20 * MiB
    assert room_under(4_000 * MiB) == room_under(None) == 300 * MiB
    assert lowered.bytes == 0
