"""Lets time limits end when a test says so: a short real one may end before the test is ready."""

import asyncio
from typing import Any


async def let_pass(seconds: float) -> None:
    """Moves the clock of the running event loop forward, and returns when the timers due by then have run."""
    loop: Any = asyncio.get_running_loop()
    time = loop.time
    loop.time = lambda: time() + seconds
    ran = asyncio.Event()
    loop.call_later(0, ran.set)
    await ran.wait()
