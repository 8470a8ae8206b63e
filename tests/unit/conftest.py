import asyncio
from collections.abc import AsyncIterator

import pytest


@pytest.fixture
async def virtual_time() -> AsyncIterator[None]:
    """Makes the test's event loop jump over every wait. An error in a callback fails the test."""
    loop, now, errors = asyncio.get_running_loop(), 0.0, []

    def jump(seconds: float | None) -> list[object]:
        nonlocal now
        assert seconds is not None, "deadlock"
        now += seconds and seconds + 1e-9
        return []

    vars(loop)["time"] = lambda: now
    vars(loop)["_selector"].select = jump
    loop.set_exception_handler(lambda _, context: errors.append(context))
    yield
    assert not errors
