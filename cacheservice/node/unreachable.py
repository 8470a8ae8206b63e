"""The error of every call to another node. It is apart from `Transport`, for the layers below the cluster."""


class PeerUnreachable(Exception):
    """A peer did not respond. `maybe_executed`: it may have received and executed the request.

    `is_refused`: its port is closed, or a firewall rejects connections to it.
    """

    def __init__(self, node_id: str, why: str, *, maybe_executed: bool, is_refused: bool = False) -> None:
        super().__init__(f"{node_id}: {why}")
        self.node_id = node_id
        self.maybe_executed = maybe_executed
        self.is_refused = is_refused
