"""All errors that cacheservice raises on purpose, in nodes and in the client.

    CacheServiceError
    ├── InvalidArgument         a field is outside its bounds
    ├── Unauthenticated         the node does not know who the caller is
    ├── PermissionDenied        the caller has no right to do this
    ├── FailedPrecondition
    │   ├── NotACounter         Increment of a value that is not a decimal int64
    │   ├── CounterOverflow     Increment beyond the range of int64
    │   ├── WrongKind           the key holds something of another kind than the operation is for
    │   ├── UndecodableValue    the reader's codec cannot decode the value
    │   ├── RecursiveLoad       a loader reads a key whose value waits for what it loads itself
    │   ├── ClusterIdMismatch   the request was meant for another cluster
    │   ├── ProtocolMismatch    the versions of two nodes are too far apart
    │   ├── NodeIdMismatch      the request was meant for another node
    │   └── NodeIdTaken         another running process has the same node id
    ├── ResourceExhausted
    │   ├── Overloaded          too many requests in flight; retry after retry_after_ms
    │   ├── NotOnDisk           the node's disk cannot take a write that has to be on it
    │   ├── EntryTooLarge       the entry would not fit in an empty store
    │   ├── CollectionTooLarge  the write would make the collection larger than it may be
    │   └── AnswerTooLarge      the values of a batch exceed one message; request this key again
    ├── Unavailable
    │   ├── NoOwnerReachable    no node that holds the key could be reached
    │   ├── WrongOwner          the nodes' rings differ, and the hop limit is used up
    │   ├── TooFewReplicas      fewer nodes than min_replicas store the entry
    │   ├── TooFewMembers       the ring has fewer nodes than min_members, so writes are refused
    │   ├── OutcomeUnknown      the operation may have been executed, but there was no answer
    │   └── NotReady            the node is starting, stopping or catching up; another one can answer
    ├── DeadlineExceeded        the timeout has passed
    ├── LoadFailed              another caller failed to load the value; retry after retry_after_ms
    ├── Unimplemented           part of the API that this version does not support yet
    └── InternalError           a defect; the node's log has the details

A cache miss or a failed condition is a result, not an error. Each class has a `reason`, which maps it to a
gRPC status and back. So an error keeps its class across nodes and in the client.
"""

from __future__ import annotations

from typing import Any, ClassVar

_SHOWN_CHARACTERS = 64


class CacheServiceError(Exception):
    """Base class of all errors. `metadata` has the details, such as field, bound and retry_after_ms."""

    reason: ClassVar[str] = ""

    def __init__(self, message: str, **metadata: str) -> None:
        super().__init__(message)
        self.message = message
        self.metadata = metadata
        self.found: dict[str, Any] = {}
        """Of a call for many keys, the results of those that have one."""
        self.failed: dict[str, CacheServiceError] = {}
        """Of such a call, the errors of the keys that have one."""

    def beside(self, found: dict[str, Any], failed: dict[str, CacheServiceError]) -> CacheServiceError:
        """The same error for one caller of many keys, with what is known of the others."""
        error = type(self)(self.message, **self.metadata)
        error.found = found
        error.failed = failed
        error.__cause__ = self.__cause__
        return error

    def copy(self) -> CacheServiceError:
        """The same error for one of several callers, so that their tracebacks do not add up in one object."""
        return self.beside(dict(self.found), dict(self.failed))

    def without_traceback(self) -> CacheServiceError:
        """Returns this error, to be kept as an answer.

        Its traceback refers to the frames that keep it. That cycle would hold their requests and values until
        the garbage collector runs, which counts objects and not bytes.
        """
        self.__cause__ = self.__context__ = None
        return self.with_traceback(None)


class InvalidArgument(CacheServiceError):
    reason = "INVALID_ARGUMENT"

    @classmethod
    def of(cls, field: str, bound: str, got: str) -> InvalidArgument:
        """Creates the error for `field`, which must be `bound` but is `got`."""
        return cls(f"{field} must be {bound}, got {got}", field=field, bound=bound)


class Unauthenticated(CacheServiceError):
    reason = "UNAUTHENTICATED"


class PermissionDenied(CacheServiceError):
    reason = "PERMISSION_DENIED"


class FailedPrecondition(CacheServiceError):
    reason = "FAILED_PRECONDITION"


class NotACounter(FailedPrecondition):
    reason = "NOT_A_COUNTER"


class CounterOverflow(FailedPrecondition):
    reason = "COUNTER_OVERFLOW"


class WrongKind(FailedPrecondition):
    reason = "WRONG_KIND"


class UndecodableValue(FailedPrecondition):
    """Raised by the client. `metadata` has the key, and `__cause__` is the codec's error."""

    reason = "UNDECODABLE_VALUE"

    undecodable: tuple[bytes, ...] = ()
    """After a pop, the stored bytes of the elements that it removed but could not decode."""


class RecursiveLoad(FailedPrecondition):
    """Raised by the client, at once: the loader would wait for itself."""

    reason = "RECURSIVE_LOAD"


class ClusterIdMismatch(FailedPrecondition):
    reason = "CLUSTER_ID_MISMATCH"

    @classmethod
    def of(cls, own: str, meant: str, *, is_serving: bool = True) -> ClusterIdMismatch:
        """`is_serving`: whether the node that says so has joined its cluster itself."""
        return cls(
            f"this is a node of cluster {own!r}, not of {format_key(meant)}", serving=str(is_serving).lower()
        )


class ProtocolMismatch(FailedPrecondition):
    reason = "PROTOCOL_MISMATCH"


class NodeIdMismatch(FailedPrecondition):
    reason = "NODE_ID_MISMATCH"

    @classmethod
    def of(cls, own: str, meant: str) -> NodeIdMismatch:
        return cls(f"this is node {own!r}, not {format_key(meant)}")


class NodeIdTaken(FailedPrecondition):
    reason = "NODE_ID_TAKEN"


class ResourceExhausted(CacheServiceError):
    reason = "RESOURCE_EXHAUSTED"


class Overloaded(ResourceExhausted):
    reason = "OVERLOADED"


class NotOnDisk(ResourceExhausted):
    reason = "NOT_ON_DISK"


class EntryTooLarge(ResourceExhausted):
    reason = "ENTRY_TOO_LARGE"


class CollectionTooLarge(ResourceExhausted):
    reason = "COLLECTION_TOO_LARGE"


class AnswerTooLarge(ResourceExhausted):
    reason = "ANSWER_TOO_LARGE"


class Unavailable(CacheServiceError):
    reason = "UNAVAILABLE"


class NoOwnerReachable(Unavailable):
    reason = "NO_OWNER_REACHABLE"


class WrongOwner(Unavailable):
    reason = "WRONG_OWNER"


class TooFewReplicas(Unavailable):
    reason = "TOO_FEW_REPLICAS"


class TooFewMembers(Unavailable):
    reason = "TOO_FEW_MEMBERS"


class OutcomeUnknown(Unavailable):
    reason = "OUTCOME_UNKNOWN"


class NotReady(Unavailable):
    reason = "NOT_READY"


class DeadlineExceeded(CacheServiceError):
    reason = "DEADLINE_EXCEEDED"


class LoadFailed(CacheServiceError):
    reason = "LOAD_FAILED"


class Unimplemented(CacheServiceError):
    reason = "UNIMPLEMENTED"


class InternalError(CacheServiceError):
    reason = "INTERNAL"


def format_key(key: str) -> str:
    """Returns the key for an error message; shortened, because gRPC limits the size of errors."""
    return repr(key if len(key) <= _SHOWN_CHARACTERS else key[:_SHOWN_CHARACTERS] + "...")
