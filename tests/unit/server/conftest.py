from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import grpc
import pytest

from tests.unit.server.serving import address_of, started

StartNode = Callable[..., Awaitable[grpc.aio.Channel]]

LONG_LIMITS = {
    "client.aio.reconnect.CONNECT_SECONDS": 20.0,
    "rpc.http2.channel.CONNECT_SECONDS": 20.0,
    "server.peers.channels.CONNECT_SECONDS": 20.0,
    "server.peers.gossip._SEND_TIMEOUT_SECONDS": 20.0,
    "cli.commands.key_reports.TIMEOUT_SECONDS": 20.0,
    "cli.commands.stats.TIMEOUT_SECONDS": 20.0,
    "cli.commands.top.TIMEOUT_SECONDS": 20.0,
    "node.agreement.votes.SAVE_MS": 20_000,
    "persistence.journal.STUCK_SECONDS": 20.0,
    "server.telemetry.otlp.LAST_PUSH_SECONDS": 20.0,
    "server.telemetry.tracing.LAST_PUSH_SECONDS": 20.0,
}
"""Time limits that have no setting, and that a busy machine would exceed."""


@pytest.fixture(autouse=True)
def _long_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, limit in LONG_LIMITS.items():
        monkeypatch.setattr(f"cacheservice.{name}", limit)


@pytest.fixture(autouse=True)
def _ignore_stalls(ignore_stalls: None) -> None:
    """Applies `ignore_stalls` to every test."""


@pytest.fixture
async def start_node() -> AsyncIterator[StartNode]:
    """Starts a real server in this process, with the given settings, and gives a channel to it."""
    async with AsyncExitStack() as stack:

        async def start(**settings: Any) -> grpc.aio.Channel:
            address = address_of(await started(stack, **settings))
            options = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
            return await stack.enter_async_context(grpc.aio.insecure_channel(address, options=options))

        yield start
