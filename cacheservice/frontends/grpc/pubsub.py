"""TopicService: publish and subscribe."""

from __future__ import annotations

from cacheservice.frontends.grpc.unary import caller_of
from cacheservice.rpc.server import Context, time_left_ms
from cacheservice.server.codecs import topics as codec
from cacheservice.server.gateway import Gateway, resolve
from cacheservice.v1 import topics_pb2 as pb


class TopicServicer:
    """Serves the rpcs of cacheservice.v1.TopicService; topics.proto documents them."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    async def Publish(self, request: pb.PublishRequest, context: Context) -> pb.PublishResponse:
        topic, value = codec.message(request)
        caller = caller_of(self._gateway, context)
        subscribers = await resolve(self._gateway.publish(caller, topic, value, time_left_ms(context)))
        return pb.PublishResponse(subscribers=subscribers)

    async def Subscribe(self, request: pb.SubscribeRequest, context: Context) -> None:
        await self._gateway.subscribe(caller_of(self._gateway, context), request, context.write)
