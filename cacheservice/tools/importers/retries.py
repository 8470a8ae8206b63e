"""Repeats the calls of backups, copies and imports while a cluster is unavailable."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from cacheservice.errors import AnswerTooLarge, DeadlineExceeded, Overloaded, Unavailable
from cacheservice.util.backoff import Backoff

GIVE_UP_SECONDS = 60.0
"""How long calls to an unavailable cluster are retried."""
RETRIED = (Unavailable, DeadlineExceeded, Overloaded, AnswerTooLarge)

Response = TypeVar("Response")


async def call_with_retries(call: Callable[[], Awaitable[Response]], seconds: float = 0) -> Response:
    """Retries an idempotent call after transient errors, for up to `seconds` or else GIVE_UP_SECONDS."""
    pauses = Backoff(0.1, 2.0)
    give_up_at = time.monotonic() + (seconds or GIVE_UP_SECONDS)
    while True:
        try:
            return await call()
        except RETRIED:
            if time.monotonic() > give_up_at:
                raise
            await asyncio.sleep(pauses.next())
