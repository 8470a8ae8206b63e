"""TopicService: publish and subscribe."""

from cacheservice.frontends.grpc.unary import caller_of
from cacheservice.rpc.server import Context, PendingResponse, time_left_ms
from cacheservice.server.codecs import topics as codec
from cacheservice.server.gateway import Deferred, Gateway
from cacheservice.v1 import topics_pb2 as pb


class TopicServicer:
    """Serves the rpcs of cacheservice.v1.TopicService; topics.proto documents them."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    def Publish(self, request: pb.PublishRequest, context: Context) -> pb.PublishResponse | PendingResponse:
        topic, value = codec.message(request)
        sent = self._gateway.publish(caller_of(self._gateway, context), topic, value, time_left_ms(context))
        if isinstance(sent, Deferred):
            return PendingResponse(sent.work, lambda: pb.PublishResponse(subscribers=sent.result()))
        return pb.PublishResponse(subscribers=sent)

    async def Subscribe(self, request: pb.SubscribeRequest, context: Context) -> None:
        await self._gateway.subscribe(caller_of(self._gateway, context), request, context.write)
