"""Polls for a condition without blocking the event loop."""

import asyncio
from collections.abc import Callable


async def until(condition: Callable[[], object]) -> None:
    """Polls until the condition is true. Raises TimeoutError after 20 seconds."""
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.01)
