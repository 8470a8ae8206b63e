"""When a server acknowledges PINGs."""

from __future__ import annotations

import asyncio

import pytest

from cacheservice.rpc.http2.protocol import PING_INTERVAL_SECONDS, PingPacer


async def test_at_most_one_acknowledgement_waits_for_the_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = asyncio.get_running_loop()
    now = loop.time()
    monkeypatch.setattr(loop, "time", lambda: now)
    written: asyncio.Queue[bytes] = asyncio.Queue()
    pacer = PingPacer(written.put_nowait)
    pacer.write(b"a")
    assert written.get_nowait() == b"a"
    pacer.write(b"b")
    assert written.empty()
    pacer.write(b"c")
    assert written.get_nowait() == b"bc"
    pacer.write(b"d")
    assert written.empty()
    now += 2 * PING_INTERVAL_SECONDS
    assert await written.get() == b"d"
    now += 2 * PING_INTERVAL_SECONDS
    pacer.write(b"e")
    assert written.get_nowait() == b"e"
