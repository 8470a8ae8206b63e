"""Admission control: refuses calls for another cluster, and limits the client requests in flight.

An overloaded node refuses a call that would begin too late for its deadline. Other nodes and health checks go
first, so that the node is not declared dead.
"""

from typing import Any, Final
from urllib.parse import quote

from cacheservice.errors import NotReady, Overloaded, format_key
from cacheservice.node.deferred import Deferred
from cacheservice.node.memory.budgets import UNRESTRICTED, Budget
from cacheservice.rpc.server import OVERLOAD_RETRY_MS, CallCheck, Identity
from cacheservice.wire.status import CLUSTER_HEADER

_CLUSTER_SERVICE: Final = "/cacheservice.v1.ClusterService/"


def require_cluster(cluster_id: str, next_check: CallCheck | None) -> CallCheck:
    """Returns a check that refuses calls meant for another cluster, whose node had this address before.

    ClusterService stays open, so that a client can find out that its cluster has been replaced.
    """
    own = quote(cluster_id)

    def check(call: Identity, path: str) -> None:
        intended = call.headers.get(CLUSTER_HEADER)
        if intended and intended != own and not path.startswith(_CLUSTER_SERVICE):
            raise NotReady("the node at this address belongs to another cluster")
        if next_check is not None:
            next_check(call, path)

    return check


class Admission:
    """Admits requests once the node has joined its cluster, and at most `limit` at a time.

    Each request is charged to an account, and `Budget.room` keeps one application from using the whole limit.
    Writes that may wait for near caches get half of it, which their namespaces share in the same way.
    """

    def __init__(self, limit: int) -> None:
        self.is_open = False
        self.closed_because = "it has not joined its cluster yet"
        self.refused = 0
        self._in_flight = Budget("requests in flight", limit)
        self._waiting = Budget("writes that may wait for near caches", (limit + 1) // 2)

    @property
    def count(self) -> int:
        """Number of requests in flight."""
        return self._in_flight.total

    def check_open(self) -> None:
        """Raises NotReady while the node has not joined its cluster.

        It would otherwise report entries of other nodes as missing.
        """
        if not self.is_open:
            raise NotReady(f"this node is not ready: {self.closed_because}")

    def check(self, account: str = UNRESTRICTED) -> None:
        """Raises NotReady before the node has joined, and Overloaded at the limit or the account's share."""
        self.check_open()
        budget = self._in_flight
        if budget.total >= budget.limit:
            reason = f"{budget.limit} requests are in flight at this node already"
        elif budget.room(account) <= 0 and account in budget.held:
            reason = f"{account} has {budget.held[account]} requests in flight, its share of max_in_flight"
        else:
            return
        self._refuse(reason)

    def check_waiting(self, namespace: str) -> None:
        """Raises Overloaded if too many writes of the namespace may be waiting for near caches."""
        held = self._waiting.held.get(namespace, 0)
        if held and self._waiting.room(namespace) <= 0:
            self._refuse(
                f"{held} writes of {format_key(namespace)} are in flight, its share of max_in_flight"
            )

    def _refuse(self, reason: str) -> None:
        self.refused += 1
        raise Overloaded(reason, retry_after_ms=str(OVERLOAD_RETRY_MS))

    def hold_waiting(self, done: Deferred[Any], namespace: str) -> None:
        """Counts a write that has passed `check_waiting`. This bounds it in place of its stream's limit."""
        self._waiting.charge(namespace, 1)
        done.release_at_end(self._waiting, namespace)
        done.waits_apart = True

    def hold_until(self, done: Deferred[Any], account: str = UNRESTRICTED) -> None:
        """Counts a request that has passed `check` as in flight, until its work is done or cancelled."""
        self._in_flight.charge(account, 1)
        done.release_at_end(self._in_flight, account)
