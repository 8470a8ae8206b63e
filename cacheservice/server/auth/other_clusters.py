"""Refuses calls that are meant for another cluster, whose node had this address before."""

from __future__ import annotations

from urllib.parse import quote

from cacheservice.errors import NotReady
from cacheservice.rpc.server import CallCheck, Identity
from cacheservice.wire import CLUSTER_HEADER

_TOPOLOGY = "/cacheservice.v1.ClusterService/"
"""Its answers name the cluster. By them a client finds the one that has replaced its own."""


def only_for(cluster_id: str, then: CallCheck | None) -> CallCheck:
    """Returns a check that refuses such calls, so that clients ask another node. `then` judges the rest."""
    own = quote(cluster_id)

    def check(call: Identity, path: str) -> None:
        meant = call.headers.get(CLUSTER_HEADER)
        if meant and meant != own and not path.startswith(_TOPOLOGY):
            raise NotReady("the node at this address belongs to another cluster")
        if then is not None:
            then(call, path)

    return check
