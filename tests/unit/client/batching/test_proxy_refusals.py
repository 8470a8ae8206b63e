"""Behind a proxy, what a node says it has not done is sent again through the same address."""

from collections.abc import Callable
from contextlib import AsyncExitStack

import pytest

from cacheservice.client import Client
from cacheservice.errors import NotReady
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.dispatch import Handler
from cacheservice.rpc.http2.headers import trailers
from cacheservice.rpc.http2.receiver import NULL_RECEIVER, Receiver
from cacheservice.rpc.server import call_status
from cacheservice.v1.cache_pb2 import IncrementRequest
from cacheservice.wire.status import EXCHANGE
from tests.unit.frontends.faults import handlers_of, refused_stream
from tests.unit.server.serving import address_of, started

Refuse = Callable[[Stream], None]


def not_ready(stream: Stream) -> None:
    stream.finish(trailers(call_status(NotReady("this node is about to stop"))))


PATHS = {"Exchange": EXCHANGE, "Increment": "/cacheservice.v1.CacheService/Increment"}


class RefusingTwice:
    """Passes later calls to the node's own handler."""

    def __init__(self, handler: Handler, refuse: Refuse) -> None:
        self.calls = 0
        self._handler = handler
        self._refuse = refuse

    def __call__(self, stream: Stream) -> Receiver:
        self.calls += 1
        if self.calls > 2:
            return self._handler(stream)
        self._refuse(stream)
        return NULL_RECEIVER


@pytest.mark.parametrize("refuse", [not_ready, refused_stream])
@pytest.mark.parametrize("method", PATHS)
async def test_an_increment_refused_by_a_proxy_is_sent_again(
    stack: AsyncExitStack, method: str, refuse: Refuse
) -> None:
    server = await started(stack)
    handlers, path = handlers_of(server), PATHS[method]
    handlers[path] = refusing = RefusingTwice(handlers[path], refuse)
    async with Client(address_of(server), routing="proxy", timeout=20) as cache:
        if method == "Exchange":
            assert await cache.incr("n") == 1
        else:
            request = IncrementRequest(key="n", delta=1)
            await cache.nodes.call(
                lambda node, timeout: node.cache.Increment(request, timeout=timeout), idempotent=False
            )
        assert refusing.calls == 3
        assert await cache.get("n") == b"1"
