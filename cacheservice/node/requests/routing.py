"""The rules of routing: which node gets an operation, for how long, and whether a failure allows a retry."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import (
    RETRY_KEY,
    AnswerTooLarge,
    CacheServiceError,
    DeadlineExceeded,
    NoOwnerReachable,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Postponed,
    TooFewReplicas,
    Unavailable,
    WrongOwner,
)
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers, RequestBudget, attempt_ms
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import (
    Get,
    GetResult,
    Operation,
    Result,
    Set,
    Transaction,
    Write,
    WriteCollection,
    keys_of,
)
from cacheservice.node.replication.window import MAX_WINDOW_BYTES
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.shard import Shard
from cacheservice.ring import Ring

MAX_HOPS: Final = 2
"""Maximum number of times a request is forwarded: to the owner, and once more after a change of the term."""


def timed_bytes(operations: Sequence[Operation]) -> int:
    """Returns the bytes for which an attempt gets more time. Without it, large writes would be sent twice."""
    values = edits = 0
    for each in operations:
        if isinstance(each, Set):
            values += len(each.value)
        elif isinstance(each, WriteCollection):
            edits += each.bulk_bytes
        elif isinstance(each, Transaction) and each.request is not None:
            edits += each.request.size()
    return max(values, min(values + edits, MAX_WINDOW_BYTES))  # See `attempt_timeout_ms` for this limit.


@dataclass(slots=True)
class RoutingStats:
    """Counters since the node was created."""

    forwarded: int = 0
    """Operations that were forwarded to other nodes."""
    failovers: int = 0
    """Forwarded operations whose owner did not respond."""


class Router:
    """Chooses the node for an operation: its key's primary, or a nearby replica if the caller allows it."""

    def __init__(
        self,
        clock: Clock,
        peers: Peers,
        shard: Shard,
        ownership: Ownership,
        agreement: Agreement,
        forward_timeout_ms: int,
    ) -> None:
        self.stats = RoutingStats()
        self._busy_until: dict[str, int] = {}
        """By node, until when attempts may queue behind large responses; see `record_busy`."""
        self._has_replica_reads = False
        self.node_id = peers.node_id
        self._clock = clock
        self._peers = peers
        self._shard = shard
        self._ownership = ownership
        self._agreement = agreement
        self._lateness = agreement.lateness
        self._forward_timeout_ms = forward_timeout_ms
        self._same_zone = _nodes_in_zone_of(self.node_id, peers.view.ring)

    def ring_changed(self, ring: Ring) -> None:
        self._same_zone = _nodes_in_zone_of(self.node_id, ring)
        self._busy_until.clear()

    def new_budget(self, timeout_ms: int, hops_left: int, term: int = 0) -> RequestBudget:
        """Returns the deadline and hop limit of a request that starts now."""
        return RequestBudget(self._clock, self._clock.now_ms() + timeout_ms, hops_left, term)

    def term_of_attempt(self, left_ms: int, timeout_ms: int) -> int:
        """Returns the `RequestBudget.term` of a write, by working out when its caller sent it.

        `timeout_ms` is the time that the caller gave the attempt, or 0 if unknown; `left_ms` is what remains.
        """
        return self._ownership.term_at(self._clock.now_ms() + left_ms - timeout_ms) if timeout_ms else 0

    def can_read_locally(self, keys: Collection[str], min_version: int = 0) -> bool:
        """Whether this node may answer a `nearest` read of the keys: as their primary, or from a replica.

        A replica must be in sync, and have an entry of at least `min_version`. Strict keys never qualify.
        """
        for key in keys:
            holders = self._ownership.holders(key)
            if self.node_id not in holders.in_sync or self._ownership.is_strict(key):
                return False
            if holders.primary != self.node_id:
                if not self._shard.holds(key, min_version):
                    return False
                self._has_replica_reads = True
        return self._ownership.is_serving() and not self._ownership.has_too_few_members

    def take_replica_reads(self) -> bool:
        """Whether an entry of another primary was read here since the last call."""
        has_reads, self._has_replica_reads = self._has_replica_reads, False
        return has_reads

    def can_serve(self, read: Get) -> bool:
        """Whether this node may answer a `nearest` read without granting a lease."""
        if not self.can_read_locally((read.key,), read.known_version):
            return False
        return not (read.lease and reading.needs_lease(self._shard, read))

    def draw_refreshes(self, operations: Sequence[Operation]) -> None:
        """Decides which `nearest` reads go on to their primaries, for an early refresh."""
        for each in operations:
            if isinstance(each, Get) and self._is_leased_on_replica(each):
                reading.draw_refresh(self._shard, each)

    def for_this_node(self, operations: Sequence[Operation]) -> list[Operation]:
        """Returns the operations that were routed here as they are applied: only a primary grants leases."""
        return [
            Get(each.key, each.known_version, True)
            if isinstance(each, Get) and self._is_leased_on_replica(each)
            else each
            for each in operations
        ]

    def _is_leased_on_replica(self, read: Get) -> bool:
        return read.nearest and read.lease > 0 and self._ownership.holders(read.key).primary != self.node_id

    def next_node(
        self, budget: RequestBudget, operation: Operation, unreachable: frozenset[str]
    ) -> str | None:
        """Returns the node to try next, or None if the operation must wait for a term or a read lease."""
        ownership = self._ownership
        holders = ownership.holders(operation.key)
        if (ownership.is_split or ownership.withholds) and ownership.first_elsewhere(
            holders.primary, keys_of((operation,))
        ) is not None:
            return None
        if isinstance(operation, Get) and operation.nearest:
            if self.can_serve(operation):
                return self.node_id
            # A replica in this zone needs a hop left to reach the primary.
            if budget.hops_left == MAX_HOPS and self.node_id not in holders.in_sync:
                near = self._first_reachable(
                    [each for each in holders.in_sync if each in self._same_zone], unreachable
                )
                if near is not None:
                    return near
        primary = holders.primary
        if primary == self.node_id:
            return primary if ownership.is_serving() else None
        if primary and primary not in unreachable and primary not in self._agreement.unreachable:
            return primary if self._is_confirmed(primary) else None
        if primary and not ownership.joined and budget.hops_left == MAX_HOPS:
            # An excluded node may lack only the link to the primary, which all members have.
            return self._first_reachable(
                sorted(ownership.configuration.members - {self.node_id}), unreachable
            )
        return None

    def group_by_node(
        self,
        budget: RequestBudget,
        operations: Sequence[Operation],
        rows: Iterable[int],
        unreachable: frozenset[str],
    ) -> dict[str | None, list[int]]:
        """Groups the positions `rows` of the operations by their `next_node`."""
        by_node: dict[str | None, list[int]] = {}
        for row in rows:
            node_id = self.next_node(budget, operations[row], unreachable)
            if node_id in by_node:
                by_node[node_id].append(row)
            else:
                by_node[node_id] = [row]
        return by_node

    def other_primary(self, keys: list[str]) -> str:
        """Returns the primary of all keys if that is one other node, taken to be reachable; or ""."""
        primary = self._ownership.holders(keys[0]).primary if keys else ""
        for row in range(1, len(keys)):
            if self._ownership.holders(keys[row]).primary != primary:
                return ""
        if not primary or primary == self.node_id or primary in self._agreement.unreachable:
            return ""
        return primary if self._is_confirmed(primary) else ""

    def _is_confirmed(self, primary: str) -> bool:
        return self._ownership.joined > 0 or self._agreement.confirm_reachable(primary)

    def _first_reachable(self, node_ids: Sequence[str], unreachable: frozenset[str]) -> str | None:
        down = self._agreement.unreachable
        return next(
            (node_id for node_id in node_ids if node_id not in unreachable and node_id not in down), None
        )

    def is_hopeless(self, key: str) -> bool:
        """Whether to fail a request for the key before its deadline, because waiting cannot help.

        Waiting can help while a missing node may only be stalled, and some callers have no other node to try.
        """
        ownership, missing = self._ownership, set(self._agreement.unreachable)
        if self._agreement.has_quorum:
            if ownership.is_withheld(key):  # A half may only be waiting for a stalled node.
                return not ownership.is_contested
            if ownership.holders(key).primary or not ownership.term:
                return False
            if ownership.is_minority:
                return True
            missing = ownership.configuration.records.keys() - ownership.configuration.members
        elif not missing:
            return False
        return not any(self._peers.may_be_stalled(each) for each in missing)

    def record_busy(self, node_id: str) -> None:
        """Gives the next attempts on a node time for a window of responses, since it has put off work."""
        self._busy_until[node_id] = self._clock.now_ms() + 2 * self._forward_timeout_ms

    def attempt_timeout_ms(self, node_id: str, left_ms: int, sent_bytes: int, idempotent: bool) -> int:
        """Returns the milliseconds to wait for one attempt. An idempotent request keeps time for a retry."""
        size = sent_bytes
        if node_id in self._busy_until and self._clock.now_ms() < self._busy_until[node_id]:
            # More would let an attempt outlive the completion record of its retry; see MAX_ATTEMPT_SECONDS.
            size = max(size, MAX_WINDOW_BYTES)
        return attempt_ms(left_ms, self._forward_timeout_ms, size, idempotent=idempotent)

    def may_retry(self, operation: Operation) -> bool:
        """Whether the operation may be sent again although an attempt may have been executed."""
        return (isinstance(operation, Write) and operation.request_id > 0) or writing.is_repeatable(
            self._shard, operation
        )

    def result_after_failure(
        self, budget: RequestBudget, operation: Operation, failure: PeerUnreachable, sent_at: int
    ) -> OutcomeUnknown | None:
        """Returns None if the operation may be routed again, or an error if that could apply it twice."""
        if not failure.maybe_executed:
            return None
        if not self.may_retry(operation):
            return OutcomeUnknown(f"{failure}; the operation may have been executed", node=failure.node_id)
        mark_as_retry(budget, operation, sent_at)
        return None

    def final_result(self, budget: RequestBudget, operation: Operation, result: Result) -> Result:
        """Returns the result for the caller: OutcomeUnknown if an error would hide an earlier attempt.

        An error such as Unavailable promises that nothing was written, which a retry cannot know.
        """
        if (
            isinstance(operation, Write)
            and operation.first_sent_at is not None
            and isinstance(result, CacheServiceError)
            and _implies_not_executed(budget, operation, result)
            and not isinstance(result, (OutcomeUnknown, TooFewReplicas))
            and not writing.is_repeatable(self._shard, operation)
        ):
            error = OutcomeUnknown(f"{result.message}; an earlier attempt may have been executed")
            error.__cause__ = result
            if isinstance(result, (NotReady, NoOwnerReachable, DeadlineExceeded, WrongOwner)):
                error.metadata[RETRY_KEY] = "true"
            return error
        return result

    def record_answer(self, node_id: str, count: int, is_read: bool) -> None:
        """Records that a node has answered `count` forwarded operations. `is_read`: none of them writes."""
        self.stats.forwarded += count
        if is_read:
            self._lateness.answered_read(node_id)

    def record_failure(self, failure: PeerUnreachable, count: int, is_read: bool, timeout_ms: int) -> None:
        """Like `record_answer`, for an attempt that has failed."""
        self.stats.forwarded += count
        self.stats.failovers += count
        self._peers.failed(failure, timeout_ms, is_read)


def _implies_not_executed(budget: RequestBudget, operation: Operation, error: CacheServiceError) -> bool:
    """Whether the caller would conclude from this error that no attempt was executed."""
    if isinstance(error, (AnswerTooLarge, Postponed)):
        # The caller sends it again. Only this node's Redis front end keeps `first_sent_at` when it does.
        is_local = isinstance(operation, Transaction) and budget.hops_left == MAX_HOPS
        return budget.in_flight_until > 0 and not is_local
    return isinstance(error, (Unavailable, DeadlineExceeded, Overloaded))


def result_from_peer(
    budget: RequestBudget, operation: Operation, result: Result, sent_at: int
) -> Result | None:
    """Returns a peer's result with its hop counted, or None if the operation must be routed again."""
    if isinstance(result, GetResult):
        result.hops += 1
        return result
    if isinstance(result, OutcomeUnknown) and RETRY_KEY in result.metadata:
        return None if mark_as_retry(budget, operation, sent_at) else result
    # The peer's deadline was that of one attempt. The caller may have time for another.
    return None if isinstance(result, (NotReady, NoOwnerReachable, DeadlineExceeded)) else result


def mark_as_retry(budget: RequestBudget, operation: Operation, sent_at: int) -> bool:
    """Marks a write as the retry of an attempt that was sent at `sent_at` and may have been executed.

    Returns False, and changes nothing, unless the operation is a write with a request id.
    """
    if not (isinstance(operation, Write) and operation.request_id):
        return False
    if operation.first_sent_at is None:
        operation.first_sent_at = sent_at
    budget.in_flight_until = max(budget.in_flight_until, sent_at)
    return True


def read_retry_windows(operations: Sequence[Operation], deadline: int) -> None:
    """Sets `first_sent_at` of arriving retries from `retry_window_ms`, which ends at their `deadline`."""
    for operation in operations:
        if isinstance(operation, Write) and operation.retry_window_ms and operation.first_sent_at is None:
            operation.first_sent_at = deadline - operation.retry_window_ms


def set_retry_windows(operations: Sequence[Operation], deadline: int) -> None:
    """Sets `retry_window_ms` of retries that are about to be forwarded, since nodes share no clock."""
    for operation in operations:
        if isinstance(operation, Write) and operation.first_sent_at is not None:
            operation.retry_window_ms = max(1, deadline - operation.first_sent_at)


def _nodes_in_zone_of(node_id: str, ring: Ring) -> frozenset[str]:
    """Returns the nodes in a node's zone; none if it has no zone or is not in the ring."""
    zone = next((member.zone for member in ring.members if member.node_id == node_id), "")
    return frozenset(member.node_id for member in ring.members if zone and member.zone == zone)
