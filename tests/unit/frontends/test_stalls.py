"""After a stall, a node executes nothing from connections that are already closed."""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from itertools import count

import pytest

from cacheservice.resp.protocol import encode
from cacheservice.v1.cache_pb2 import SetRequest
from tests.unit.frontends.resp.clients import RedisCluster, redis_cluster
from tests.unit.server.internals import pretend_stall

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs POLLRDHUP")


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def _grpc_set(key: str, stream: int) -> bytes:
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/cacheservice.v1.CacheService/Set",
        "content-type": "application/grpc",
    }
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items())
    message = SetRequest(key=key, value=b"v").SerializeToString()
    data = struct.pack(">BI", 0, len(message)) + message
    return _frame(1, 4, stream, block.encode()) + _frame(0, 1, stream, data)


class Writer:
    """A client of n1 whose calls block, so that the node does not run in between."""

    def __init__(self, cluster: RedisCluster, protocol: str) -> None:
        self._is_redis = protocol == "redis"
        self._streams = count(1, 2)
        server = cluster.servers["n1"]
        self.socket = socket.create_connection(
            ("127.0.0.1", server.redis_port if self._is_redis else server.port)
        )
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(4, 0, 0)
        self.socket.sendall(b"PING\r\n" if self._is_redis else preface)

    def set(self, key: str, *, hangs_up: bool) -> None:
        command = encode([b"SET", key.encode(), b"v"], 2)
        self.socket.sendall(command if self._is_redis else _grpc_set(key, next(self._streams)))
        if hangs_up:
            self.socket.shutdown(socket.SHUT_WR)

    async def closed(self) -> None:
        self.socket.setblocking(False)
        with suppress(ConnectionResetError):
            while await asyncio.get_running_loop().sock_recv(self.socket, 1_024):
                pass


@pytest.fixture
async def cluster() -> AsyncIterator[RedisCluster]:
    async with redis_cluster(2) as running:
        running.node("n1").ownership.max_stall_ms = 9_000  # A busy machine causes shorter stalls.
        yield running


@pytest.fixture(params=["redis", "grpc"])
async def connect(
    request: pytest.FixtureRequest, cluster: RedisCluster
) -> AsyncIterator[Callable[[], Writer]]:
    writers: list[Writer] = []

    def opened() -> Writer:
        writers.append(Writer(cluster, request.param))
        return writers[-1]

    yield opened
    for writer in writers:
        writer.socket.close()


def _keys(cluster: RedisCluster) -> list[str]:
    """Returns keys that n1 forwards. For its own, it would first wait until its term is confirmed."""
    return [key for key in map(str, range(100)) if cluster.node("n2").ownership.is_primary(key)]


async def _until_stored(cluster: RedisCluster, key: str) -> None:
    while not cluster.node("n1").shard.holds(key):
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("is_accepted", [True, False], ids=["open", "in the backlog"])
async def test_only_clients_that_still_wait_are_served_after_a_stall(
    cluster: RedisCluster, connect: Callable[[], Writer], is_accepted: bool
) -> None:
    *abandoned, awaited = _keys(cluster)[:4]
    writers = {key: connect() for key in (*abandoned, awaited)}
    earlier = dict(zip(_keys(cluster)[4:], writers.values() if is_accepted else (), strict=False))
    for key, writer in earlier.items():
        writer.set(key, hangs_up=False)
        await _until_stored(cluster, key)
    for key, writer in writers.items():
        writer.set(key, hangs_up=key != awaited)
    pretend_stall(cluster.servers["n1"])
    for key in abandoned:
        await writers[key].closed()
    await _until_stored(cluster, awaited)
    assert set(await cluster.versions()) == {*earlier, awaited}


@pytest.mark.parametrize("connect", ["redis"], indirect=True)
async def test_a_client_that_writes_and_hangs_up_once_a_stall_is_over_is_served(
    cluster: RedisCluster, connect: Callable[[], Writer]
) -> None:
    first, second, third = _keys(cluster)[:3]
    earlier = connect()
    earlier.set(first, hangs_up=False)
    pretend_stall(cluster.servers["n1"])
    await _until_stored(cluster, first)
    earlier.set(second, hangs_up=True)
    await _until_stored(cluster, second)
    connect().set(third, hangs_up=True)
    await _until_stored(cluster, third)
