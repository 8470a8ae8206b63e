"""Shielding that behaves alike in all versions of Python."""

import asyncio
import gc

import pytest

from cacheservice.util.futures import shield_quietly


async def test_a_failure_after_the_caller_has_gone_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    inner: asyncio.Future[None] = asyncio.Future()
    shield_quietly(inner).cancel()
    await asyncio.sleep(0)
    inner.set_exception(OSError())
    await asyncio.sleep(0)
    del inner
    gc.collect()
    assert caplog.text == ""


async def test_a_caller_that_waits_gets_the_outcome() -> None:
    inners: list[asyncio.Future[int]] = [asyncio.Future() for _ in range(3)]
    outcomes = asyncio.gather(*map(shield_quietly, inners), return_exceptions=True)
    inners[0].set_result(1)
    inners[1].set_exception(OSError())
    inners[2].cancel()
    assert list(map(type, await outcomes)) == [int, OSError, asyncio.CancelledError]
