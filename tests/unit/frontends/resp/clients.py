"""A minimal Redis client for tests, which hides nothing and retries nothing."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

import hiredis

from cacheservice.client import Client
from cacheservice.node.node import Node
from cacheservice.resp.protocol import encode
from cacheservice.testing import LocalCluster

Command = str | list[str | bytes]
"""Arguments, or a text with spaces between them."""


class RedisClient:
    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader = reader
        self.writer = writer
        self._replies = hiredis.Reader(notEnoughData=...)

    def send(self, *commands: Command) -> None:
        self.writer.write(
            b"".join(encode(each.split() if isinstance(each, str) else each, 2) for each in commands)
        )

    async def receive(self) -> Any:
        """Returns the next reply or push. Only an error is a str. Raises EOFError."""
        while (reply := self._replies.gets()) is ...:
            if not (data := await self.reader.read(1 << 20)):
                raise EOFError
            self._replies.feed(data)
        return str(reply) if isinstance(reply, hiredis.ReplyError) else reply

    async def __call__(self, command: Command) -> Any:
        self.send(command)
        return await self.receive()

    async def pipeline(self, *commands: Command) -> list[Any]:
        self.send(*commands)
        return [await self.receive() for _ in commands]

    async def until_closed(self) -> list[Any]:
        """Returns all further replies."""
        replies = []
        with suppress(EOFError, ConnectionError):
            while True:
                replies.append(await self.receive())
        return replies


class RedisCluster(LocalCluster):
    clients: list[RedisClient]

    async def connect(self, node_id: str = "n1", **options: Any) -> RedisClient:
        streams = await asyncio.open_connection("127.0.0.1", self.servers[node_id].redis_port, **options)
        self.clients.append(RedisClient(*streams))
        return self.clients[-1]

    def node(self, node_id: str) -> Node:
        return self.servers[node_id]._node

    async def versions(self) -> dict[str, int]:
        """Returns the versions of the entries, which tell the order of their last writes."""
        async with Client(self.addresses, timeout=60) as cache:
            return {entry.key: entry.version async for entry in cache.scan()}


@asynccontextmanager
async def redis_cluster(nodes: int = 1, **settings: Any) -> AsyncIterator[RedisCluster]:
    async with RedisCluster(nodes, redis_listen="127.0.0.1:0", **settings) as cluster:
        cluster.clients = []
        try:
            yield cluster
        finally:
            for client in cluster.clients:
                client.writer.transport.abort()


async def until_blocked(cluster: LocalCluster, count: int) -> None:
    while sum(server._gateway.blocked_callers() for server in cluster.servers.values()) != count:
        await asyncio.sleep(0.001)
