"""The fields that every response on a stream has."""

from itertools import product

from cacheservice.driver.v1.driver_pb2 import ExchangeResponse
from cacheservice.peer.v1.peer_pb2 import PeerServiceExchangeResponse
from cacheservice.rpc.deadlines import clock_ms
from cacheservice.server.codecs.exchange import ResponseHeads

NUMBERS = (0, 1, 127, 128, 2**63, 2**64 - 1)


def test_a_head_has_the_id_and_the_current_epoch_and_clock() -> None:
    clients = ResponseHeads(ExchangeResponse())
    peers = ResponseHeads(PeerServiceExchangeResponse(takes_compressed=True))
    for epoch, request_id in product(NUMBERS, NUMBERS):
        before = clock_ms()
        client = ExchangeResponse.FromString(clients.of(request_id, epoch))
        peer = PeerServiceExchangeResponse.FromString(peers.of(request_id, epoch))
        assert (client.batch_id, client.ring_epoch) == (request_id, epoch)
        assert (peer.request_id, peer.ring_epoch, peer.takes_compressed) == (request_id, epoch, True)
        assert before <= client.clock_ms <= peer.clock_ms <= clock_ms()
