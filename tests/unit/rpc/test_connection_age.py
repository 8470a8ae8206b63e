"""Clients of grpcio move to a new connection when theirs is old, and no call fails for it."""

import asyncio
from typing import Any

import grpc
import pytest

from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.http2 import protocol
from tests.loop_time import let_pass
from tests.unit.rpc.handlers import add_handlers
from tests.unit.server.serving import serving


async def test_calls_go_on_while_the_connection_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocol, "MAX_AGE_SECONDS", 0)
    monkeypatch.setattr(protocol, "AGE_JITTER_SECONDS", 1)
    connections = set()
    is_held, is_replaced = asyncio.Event(), asyncio.Event()

    async def echo(request: bytes, context: Any) -> bytes:
        connections.add(context.stream._connection)
        if len(connections) > 1:
            is_replaced.set()
        if request == b"held":
            is_held.set()
            await is_replaced.wait()
        return request

    async def keep_calling() -> None:
        while not is_replaced.is_set():
            assert await ask(b"short") == b"short"

    methods = Methods()
    handler = grpc.unary_unary_rpc_method_handler(echo, bytes, bytes)
    add_handlers(methods, "t.T", {"M": handler})
    async with serving(methods) as channel:
        ask: Any = channel.unary_unary("/t.T/M")
        held = ask(b"held")
        await is_held.wait()
        await asyncio.gather(*(keep_calling() for _ in range(8)), let_pass(protocol.KEEPALIVE_SECONDS))
        assert await held == b"held"
