"""All errors that cacheservice raises on purpose, in nodes and in the client.

    CacheServiceError
    ├── InvalidArgument         a field is outside its bounds
    ├── Unauthenticated         the node does not know who the caller is
    ├── PermissionDenied        the caller has no right to do this
    ├── FailedPrecondition
    │   ├── NotACounter         Increment of a value that is not a decimal int64
    │   ├── CounterOverflow     Increment beyond the range of int64
    │   ├── WrongKind           the key holds another kind of entry than the operation expects
    │   ├── UndecodableValue    the reader's codec cannot decode the value
    │   ├── RecursiveLoad       a loader reads a key whose load depends on that loader
    │   ├── LockBusy            another caller holds the lock
    │   ├── LockLost            the lock ended before its holder released it
    │   ├── ClusterIdMismatch   the request was meant for another cluster
    │   ├── ProtocolMismatch    the versions of two nodes are too far apart
    │   ├── NodeIdMismatch      the request was meant for another node
    │   └── NodeIdTaken         another running process has the same node id
    ├── ResourceExhausted
    │   ├── Overloaded          too many requests in flight; retry after retry_after_ms
    │   ├── NotOnDisk           a durable write could not be journaled
    │   ├── NamespaceFull       a namespace has no room, and never evicts
    │   ├── EntryTooLarge       the entry would not fit in an empty store
    │   ├── CollectionTooLarge  too much of a collection for one operation; use pages
    │   ├── Postponed           between nodes: an operation has to wait for its turn
    │   └── AnswerTooLarge      the values of a batch exceed one message; request this key again
    ├── Unavailable
    │   ├── NoOwnerReachable    no up-to-date owner of the key could be reached
    │   ├── WrongOwner          nodes disagree on the primary, and the hop limit is used up
    │   ├── TooFewReplicas      fewer nodes than min_replicas store the entry
    │   ├── TooFewMembers       the ring has fewer nodes than min_members, so nothing is served
    │   ├── LockUnavailable     nodes that do not respond may have given the lock to another caller
    │   ├── EntriesLost         an export is incomplete: some entries are gone, or `colocate` has changed
    │   ├── OutcomeUnknown      the operation may have been executed, but there was no response
    │   └── NotReady            the node is starting, stopping or cut off; another one can serve
    ├── DeadlineExceeded        the timeout has passed
    ├── LoadFailed              another caller failed to load the value; retry after retry_after_ms
    │   └── OriginBusy          a limit on loads has kept the loader from running
    ├── Unimplemented           part of the API that this version does not support yet
    └── InternalError           a bug; the node's log has the details

A cache miss or a failed condition is a result, not an error. Each class has a `reason`, which maps it to a
gRPC status and back. So an error keeps its class across nodes and in the client.
"""

from collections.abc import Iterable
from typing import Any, ClassVar

TRANSACTION_SIZE = "a transaction's response and writes"
"""The field of the error for a transaction that exceeds one message."""
INVALIDATION_KEY = "invalidation"
"""The metadata key with the outcome of a failed attempt to invalidate. Without it, the outcome is unknown."""
REFUSED = "refused"
"""The attempt has made no range tombstone that covers strict or journaled keys."""
APPLIED = "applied"
"""All members have executed the attempt, and they have a quorum."""
RETRY_KEY = "retry"
"""The metadata key of an OutcomeUnknown whose outcome a retry with the same request id may still learn."""
WITHHELD_KEY = "withheld"
"""The metadata key of a NoOwnerReachable for a whole colocated namespace, if no attempt was executed."""
RECORDS_KEY = "records_ms"
"""The metadata key of an OutcomeUnknown for a fetch: the write was not executed in the last so many ms."""
REQUEST_ID_KEY = "request_id"
"""The metadata key of an OutcomeUnknown with which the Python client has given a write up."""

_SHOWN_CHARACTERS = 64


class CacheServiceError(Exception):
    """Base class of all errors. `metadata` has the details, such as field, bound and retry_after_ms."""

    reason: ClassVar[str] = ""

    def __init__(self, message: str, **metadata: str) -> None:
        super().__init__(message)
        self.message = message
        self.metadata = metadata
        self.found: dict[str, Any] = {}
        """If a call for many keys failed in part: the results of the keys that succeeded."""
        self.failed: dict[str, CacheServiceError] = {}
        """If a call for many keys failed in part: the error of each key that failed."""

    def with_results(self, found: dict[str, Any], failed: dict[str, CacheServiceError]) -> CacheServiceError:
        """Returns a copy of this error that carries the per-key results and errors of a call for many
        keys."""
        error = type(self)(self.message, **self.metadata)
        error.found = found
        error.failed = failed
        error.__cause__ = self.__cause__
        return error

    def copy(self) -> CacheServiceError:
        """Returns a copy to raise in another caller, so that tracebacks do not accumulate in one object."""
        return self.with_results(dict(self.found), dict(self.failed))

    def without_traceback(self) -> CacheServiceError:
        """Clears the traceback and cause, and returns this error for storing as a result.

        The traceback refers to the frames that store the error. That cycle would keep their requests and
        values alive until the garbage collector runs, which counts objects and not bytes.
        """
        self.__cause__ = self.__context__ = None
        return self.with_traceback(None)


class InvalidArgument(CacheServiceError):
    """A field of the request is out of bounds. Retrying the same request cannot succeed."""

    reason = "INVALID_ARGUMENT"

    @classmethod
    def of(cls, field: str, bound: str, got: str) -> InvalidArgument:
        """Creates the error for `field`, which must be `bound` but is `got`."""
        return cls(f"{field} must be {bound}, got {got}", field=field, bound=bound)


class Unauthenticated(CacheServiceError):
    """The caller presented no certificate or token that the node's access file accepts."""

    reason = "UNAUTHENTICATED"


class PermissionDenied(CacheServiceError):
    """The access file does not grant the caller a right that the operation needs."""

    reason = "PERMISSION_DENIED"


class FailedPrecondition(CacheServiceError):
    """The request is valid, but the state of the key or the node does not allow it."""

    reason = "FAILED_PRECONDITION"


class NotACounter(FailedPrecondition):
    """An increment found a value that is not a decimal int64."""

    reason = "NOT_A_COUNTER"


class CounterOverflow(FailedPrecondition):
    """An increment would leave the range of int64."""

    reason = "COUNTER_OVERFLOW"


class WrongKind(FailedPrecondition):
    """The key holds another kind of entry than the operation expects, such as a list instead of a hash."""

    reason = "WRONG_KIND"


class UndecodableValue(FailedPrecondition):
    """The client's codec cannot decode a value. `metadata` has the key, and `__cause__` the codec's error."""

    reason = "UNDECODABLE_VALUE"

    undecodable: tuple[bytes, ...] = ()
    """After a pop, the stored bytes of the elements that it removed but could not decode."""


class RecursiveLoad(FailedPrecondition):
    """A loader read a key whose load depends on that loader. The client raises this instead of
    deadlocking."""

    reason = "RECURSIVE_LOAD"


class LockBusy(FailedPrecondition):
    """Another caller held a lock for as long as this one would wait."""

    reason = "LOCK_BUSY"


class LockLost(FailedPrecondition):
    """A lock expired or was deleted before its holder released it. Another caller may have acquired it."""

    reason = "LOCK_LOST"


class ClusterIdMismatch(FailedPrecondition):
    """The request was meant for a cluster with another cluster_id."""

    reason = "CLUSTER_ID_MISMATCH"

    @classmethod
    def of(cls, own: str, meant: str, *, is_serving: bool = True) -> ClusterIdMismatch:
        """Creates the error with which a node of cluster `own` refuses a request for cluster `meant`.

        `is_serving` is whether the refusing node has itself joined its cluster.
        """
        return cls(
            f"this is a node of cluster {own!r}, not of {format_key(meant)}", serving=str(is_serving).lower()
        )


class ProtocolMismatch(FailedPrecondition):
    """Two nodes run versions whose protocols are incompatible."""

    reason = "PROTOCOL_MISMATCH"


class NodeIdMismatch(FailedPrecondition):
    """The request was meant for another node, for instance the previous holder of this address."""

    reason = "NODE_ID_MISMATCH"

    @classmethod
    def of(cls, own: str, meant: str) -> NodeIdMismatch:
        return cls(f"this is node {own!r}, not {format_key(meant)}")


class NodeIdTaken(FailedPrecondition):
    """Another running process has the same node id."""

    reason = "NODE_ID_TAKEN"


class ResourceExhausted(CacheServiceError):
    """A limit on memory, disk space, size or load was reached."""

    reason = "RESOURCE_EXHAUSTED"


class Overloaded(ResourceExhausted):
    """A load or rate limit was reached. Retry later, after `metadata["retry_after_ms"]` if it is set."""

    reason = "OVERLOADED"


class NotOnDisk(ResourceExhausted):
    """A write that must be durable could not be written to the node's journal."""

    reason = "NOT_ON_DISK"


class NamespaceFull(ResourceExhausted):
    """A strict or noeviction namespace is full, or a collection would outgrow its namespace's memory."""

    reason = "NAMESPACE_FULL"


class EntryTooLarge(ResourceExhausted):
    """The entry would not fit even into an empty store, or into its application's quota."""

    reason = "ENTRY_TOO_LARGE"


class CollectionTooLarge(ResourceExhausted):
    """The operation would read or change too much of a collection at once, and has not begun."""

    reason = "COLLECTION_TOO_LARGE"


class Postponed(ResourceExhausted):
    """An operation has to wait for its turn, and has changed nothing. Its coordinator resends it alone."""

    reason = "POSTPONED"


class AnswerTooLarge(ResourceExhausted):
    """The result did not fit into the batch's response message. Request this key again."""

    reason = "ANSWER_TOO_LARGE"


class Unavailable(CacheServiceError):
    """The cluster cannot serve the request at present, for instance because nodes are unreachable."""

    reason = "UNAVAILABLE"


class NoOwnerReachable(Unavailable):
    """No up-to-date owner of the key could be reached, or its namespace lacks the majority that it needs."""

    reason = "NO_OWNER_REACHABLE"


class WrongOwner(Unavailable):
    """The nodes disagree about the key's owner, and the request has reached its forwarding limit."""

    reason = "WRONG_OWNER"


class TooFewReplicas(Unavailable):
    """Fewer nodes than the request's min_replicas store the entry."""

    reason = "TOO_FEW_REPLICAS"


class TooFewMembers(Unavailable):
    """Nothing is served, because the cluster has fewer nodes than the setting min_members."""

    reason = "TOO_FEW_MEMBERS"


class LockUnavailable(Unavailable):
    """A lock is neither granted nor renewed, because it may have a holder behind a network partition."""

    reason = "LOCK_UNAVAILABLE"


class EntriesLost(Unavailable):
    """All copies of some entries were lost during an export. It cannot continue, but a new one may work."""

    reason = "ENTRIES_LOST"


class OutcomeUnknown(Unavailable):
    """A write may or may not have been executed. Unless it is idempotent, a retry could apply it twice."""

    reason = "OUTCOME_UNKNOWN"


class NotReady(Unavailable):
    """The node is starting, stopping or cut off, or a replica did not confirm. Another node may succeed."""

    reason = "NOT_READY"


class DeadlineExceeded(CacheServiceError):
    """The call did not complete within its timeout. A write may still have been applied."""

    reason = "DEADLINE_EXCEEDED"


class LoadFailed(CacheServiceError):
    """Another caller failed to load the value. Retry after `metadata["retry_after_ms"]`.

    If that loader's error was no outage, `metadata["error_kind"]` is "OTHER".
    """

    reason = "LOAD_FAILED"

    @property
    def retry_after(self) -> int:
        """The time to wait in whole seconds, at least 1, as for the HTTP header Retry-After."""
        return max(1, (int(self.metadata.get("retry_after_ms", 0)) + 999) // 1_000)


class OriginBusy(LoadFailed):
    """The loader was not called, because of max_concurrent_loads or max_loads_per_second.

    Do not query the database instead. A web server answers with status 503.
    """

    reason = "ORIGIN_BUSY"


class Unimplemented(CacheServiceError):
    """The node's version does not support this part of the API."""

    reason = "UNIMPLEMENTED"


class InternalError(CacheServiceError):
    """A bug in cacheservice. The node's log has the details."""

    reason = "INTERNAL"


TRANSIENT = (Unavailable, DeadlineExceeded, Overloaded)
"""The errors after which the same call may succeed later."""


def format_names(names: Iterable[str], limit: int = 10) -> str:
    """Lists names in order for a message: at most `limit`, and then the number of the others."""
    ordered = sorted(names)
    return ", ".join(ordered[:limit]) + (
        f" and {len(ordered) - limit:,} more" if len(ordered) > limit else ""
    )


def value_too_large(size: int, max_value_bytes: int) -> InvalidArgument:
    bound = f"at most {max_value_bytes} bytes (max_value_bytes of the nodes)"
    return InvalidArgument.of("value", bound, str(size))


def format_key(key: str) -> str:
    """Returns the key for an error message; shortened, because gRPC limits the size of errors."""
    return repr(key if len(key) <= _SHOWN_CHARACTERS else key[:_SHOWN_CHARACTERS] + "...")
