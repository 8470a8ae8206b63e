"""Faults of a front end at moments that no caller can choose."""

import asyncio
from typing import Any

import pytest

from cacheservice.frontends.grpc import blocking
from cacheservice.frontends.grpc.tracking import StreamTracking
from cacheservice.frontends.resp import blocking as redis_blocking
from cacheservice.frontends.resp.connection import Connection
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.frames import ErrorCode, FrameKind, goaway
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.protocol import Http2Protocol
from cacheservice.rpc.http2.server import Server
from cacheservice.server.app import NodeServer
from tests.unit.rpc.handlers import builtin_of


def refused_stream(stream: Stream) -> None:
    stream._connection.abort(stream, ErrorCode.REFUSED_STREAM, "refused")


def handlers_of(server: NodeServer) -> dict[str, Any]:
    """Returns the node's handlers by path, for a test to replace."""
    return builtin_of(server)._methods.handlers


def cancel_calls_as_they_pop(monkeypatch: pytest.MonkeyPatch) -> asyncio.Queue[asyncio.Task[Any]]:
    """Returns the writes that the node starts for blocking gRPC pops."""
    start, writes = blocking._start, asyncio.Queue[asyncio.Task[Any]]()

    def cancel_and_start(*arguments: Any) -> asyncio.Task[Any]:
        if call := asyncio.current_task():
            call.cancel()
        writes.put_nowait(write := start(*arguments))
        return write

    monkeypatch.setattr(blocking, "_start", cancel_and_start)
    return writes


def go_away_twice(monkeypatch: pytest.MonkeyPatch) -> list[Http2Protocol]:
    """Refuses the first call of the next two connections, which the result collects."""
    refusing: list[Http2Protocol] = []
    opened = Server._opened

    def refuse(server: Server, protocol: Http2Protocol) -> None:
        opened(server, protocol)
        if len(refusing) == 2:
            return
        refusing.append(protocol)
        connection = protocol.connection
        write = connection.write
        connection.is_going_away = True

        def written(data: bytes) -> None:
            write(data)
            if data[3] == FrameKind.RST_STREAM:
                write(goaway(0, ErrorCode.NO_ERROR))

        connection.write = written

    monkeypatch.setattr(Server, "_opened", refuse)
    return refusing


def flood_with_reports(tracking: StreamTracking) -> None:
    for _ in range(200):
        tracking._push(["k" * 200], False, 1)


def accept_without_socket(server: NodeServer, max_message_bytes: int) -> Http2Protocol:
    # The queue's clock stands still, because after a pause it would defer the calls by a turn.
    queue = builtin_of(server)._methods._queue
    queue._now = lambda: queue._turn_started
    buffers = MemoryBudget(soon=asyncio.get_running_loop().call_soon)
    return Http2Protocol(max_message_bytes, builtin_of(server)._http2._accept, buffers)


def disconnect_clients_as_they_pop(monkeypatch: pytest.MonkeyPatch) -> list[list[bytes]]:
    """Returns the commands that the node runs for blocking Redis pops."""
    run, ran = redis_blocking._run, []

    async def leave_and_run(connection: Connection, args: list[bytes]) -> Any:
        connection.finish()
        ran.append(args)
        return await run(connection, args)

    monkeypatch.setattr(redis_blocking, "_run", leave_and_run)
    return ran
