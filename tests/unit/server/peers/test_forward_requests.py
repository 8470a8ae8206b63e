"""Forwarded operations share a message only if they have the same way."""

from itertools import product

from cacheservice.node.operations import Get
from cacheservice.server.peers.dispatcher import ForwardRequest, Route
from cacheservice.server.peers.requests import PeerHeaders

WAYS = list(product(("n2", "n3"), (0, 1), ("", "shop")))


async def test_each_request_has_its_own_way_whatever_the_one_before_had() -> None:
    headers = PeerHeaders("cluster", "n1")

    def kind_of(node_id: str, hops_left: int, caller: str) -> tuple[str, str]:
        request = ForwardRequest(
            Route(headers, node_id, 0, caller), [Get("key")], hops_left, 100, alone=False
        )
        sent = request.to_request(request.rows)
        assert (sent.header.to_node, sent.header.caller) == (node_id, caller)
        assert sent.forward.hops_left == hops_left
        return node_id, request.kind

    for one, other in product(WAYS, WAYS):
        kinds = [kind_of(*way) for way in (one, other)]
        assert (kinds[0] == kinds[1]) == (one == other)
