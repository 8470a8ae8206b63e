"""Conversion between errors and gRPC statuses. Each error class has one status code and one ErrorInfo reason.

Also explains failed attempts to connect.
"""

import logging
from typing import Final

from google.protobuf.any_pb2 import Any
from google.protobuf.duration_pb2 import Duration
from google.protobuf.message import DecodeError
from google.rpc import code_pb2 as codes
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from cacheservice import errors
from cacheservice.errors import CacheServiceError

_HUNG_UP: Final = (
    "the node closed the connection: it may require TLS, or a client certificate signed by its CA"
)
_NO_TLS: Final = "the node does not use TLS"
_OTHER_NAME: Final = "the node's certificate is for another name; set the server name to that one"

_HINTS: Final = {
    "Hostname mismatch": _OTHER_NAME,
    "IP address mismatch": _OTHER_NAME,
    "CERTIFICATE_VERIFY_FAILED": "the node's certificate is not signed by the CA given here, or has expired",
    "Hostname Verification Check failed": _OTHER_NAME,
    "WRONG_VERSION_NUMBER": _NO_TLS,
    "_ALERT_": "the node has refused this caller's certificate, or needs one; its log says why",
    "Socket closed": _HUNG_UP,
    "the connection was closed": _HUNG_UP,
    "Connection reset by peer": _HUNG_UP,
    "Broken pipe": _HUNG_UP,
    "EOF occurred in violation of protocol": _HUNG_UP,
    "breaks the protocol": "this may be the port of another server, not of a node",
}


def with_hint(details: str) -> str:
    """Appends a troubleshooting hint to the message of a failed connection attempt, if one is known."""
    if not details.startswith("failed to connect"):
        return details
    return next((f"{details} ({hint})" for sign, hint in _HINTS.items() if sign in details), details)


def lacks_tls(error: CacheServiceError) -> bool:
    """Whether a TLS connection failed because the node does not use TLS."""
    return _NO_TLS in error.message


_log = logging.getLogger(__name__)

DOMAIN: Final = "cacheservice"
STATUS_DETAILS_KEY: Final = "grpc-status-details-bin"
CLUSTER_HEADER = "cacheservice-cluster"
"""Header with the percent-encoded id of the intended cluster. Nodes of other clusters refuse the call."""
CLIENT_HEADER: Final = "cacheservice-client"
"""Header with a random name of the client. Without it, each of its connections counts as a client."""
EXCHANGE: Final = "/cacheservice.driver.v1.DriverService/Exchange"
HOLD: Final = "/cacheservice.driver.v1.DriverService/Hold"
PEER_EXCHANGE: Final = "/cacheservice.peer.v1.PeerService/Exchange"
"""Full names of the two methods that stream batches."""
INVALIDATIONS: Final = (
    "/cacheservice.v1.CacheService/InvalidateTag",
    "/cacheservice.v1.CacheService/InvalidatePrefix",
    "/cacheservice.v1.AdminService/Flush",
)
"""Full names of the methods that make range tombstones."""
RETRY_AFTER_KEY: Final = "retry_after_ms"

_FAMILIES: Final[dict[type[CacheServiceError], int]] = {
    errors.InvalidArgument: codes.INVALID_ARGUMENT,
    errors.Unauthenticated: codes.UNAUTHENTICATED,
    errors.PermissionDenied: codes.PERMISSION_DENIED,
    errors.FailedPrecondition: codes.FAILED_PRECONDITION,
    errors.ResourceExhausted: codes.RESOURCE_EXHAUSTED,
    errors.Unavailable: codes.UNAVAILABLE,
    errors.DeadlineExceeded: codes.DEADLINE_EXCEEDED,
    errors.LoadFailed: codes.ABORTED,
    errors.Unimplemented: codes.UNIMPLEMENTED,
    errors.InternalError: codes.INTERNAL,
}


def _with_subclasses(family: type[CacheServiceError]) -> list[type[CacheServiceError]]:
    return [family, *(leaf for child in family.__subclasses__() for leaf in _with_subclasses(child))]


_CODES: Final = {kind: code for family, code in _FAMILIES.items() for kind in _with_subclasses(family)}
_KINDS: Final = {kind.reason: kind for kind in _CODES}
_FAMILY_OF_CODE: Final = {code: family for family, code in _FAMILIES.items()}


def status_code(error: CacheServiceError) -> int:
    code: int = _CODES.get(type(error), codes.INTERNAL)
    return code


def to_status(error: CacheServiceError) -> Status:
    """Converts the error to a status with ErrorInfo, and with RetryInfo if the error has a retry delay."""
    details = [_packed(ErrorInfo(reason=error.reason, domain=DOMAIN, metadata=error.metadata))]
    if RETRY_AFTER_KEY in error.metadata:
        delay = Duration()
        delay.FromMilliseconds(int(error.metadata[RETRY_AFTER_KEY]))
        details.append(_packed(RetryInfo(retry_delay=delay)))
    return Status(code=status_code(error), message=error.message, details=details)


def from_status(status: Status) -> CacheServiceError:
    """Converts a status to an error, whose class depends on the status's reason or, if unknown, its code."""
    for detail in status.details:
        if detail.Is(ErrorInfo.DESCRIPTOR):
            info = ErrorInfo()
            detail.Unpack(info)
            if info.domain == DOMAIN and info.reason in _KINDS:
                return _KINDS[info.reason](status.message, **dict(info.metadata))
    family = _FAMILY_OF_CODE.get(status.code, CacheServiceError)
    return family(status.message)


def from_call(code: int, message: str, details: bytes) -> CacheServiceError:
    """Converts a call's final status to an error. `details` is a serialised google.rpc.Status, or empty."""
    if details:
        try:
            return from_status(Status.FromString(details))
        except DecodeError:
            _log.debug("cannot parse the details of a status, which have %d bytes", len(details))
    if code == codes.CANCELLED:
        # The server stopped before it accepted the call. This side did not cancel it, or it would not get
        # here.
        return errors.Unavailable(message or "the server cancelled the call")
    return from_status(Status(code=code, message=with_hint(message or f"gRPC status {code}")))


def _packed(detail: ErrorInfo | RetryInfo) -> Any:
    packed = Any()
    packed.Pack(detail)
    return packed
