"""The requests of CollectionService, for the parts of a client that need no handle of a collection."""

from collections.abc import Iterable
from typing import Any, Final

from cacheservice.client.values.arguments import (
    Duration,
    checked_text,
    checked_texts,
    checked_ttl,
    checked_uint64,
)
from cacheservice.driver.v1 import driver_pb2
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.wire.flat import RPC_BY_REQUEST

EXISTS: Final = b""
"""The result of a load if another caller has written the collection, which must then be read."""


def name_of(request: Any) -> str:
    """Returns the name of the operation, such as sorted_set_add."""
    return RPC_BY_REQUEST[type(request)].field


def operation_of(request: Any) -> driver_pb2.KeyOperation:
    """Wraps a request of CollectionService in a KeyOperation, which keeps its type when serialised."""
    operation = driver_pb2.KeyOperation()
    getattr(operation.collection, name_of(request)).CopyFrom(request)
    return operation


def request_in(operation: driver_pb2.KeyOperation) -> Any:
    """Returns the request of CollectionService that a KeyOperation wraps."""
    return getattr(operation.collection, str(operation.collection.WhichOneof("operation")))


def apply_write_options(
    sent: pb.CollectionOptions,
    ttl: Duration = None,
    renew: bool = False,
    tags: Iterable[str] = (),
    if_version: int | None = None,
    if_present: bool = False,
    idempotency_key: bytes | str | None = None,
) -> None:
    if ttl_ms := checked_ttl("ttl", ttl):
        sent.ttl_seconds = ttl_ms / 1_000
    if renew:
        sent.renews = True
    if tags:
        sent.tags.extend(checked_texts("tags", tags, "tag"))
    if if_present:
        sent.if_present = True
    if if_version is not None:
        sent.if_version = checked_uint64("if_version", if_version)
    if idempotency_key is not None:
        sent.idempotency_key = _checked_idempotency_key(idempotency_key)


def _checked_idempotency_key(idempotency_key: object) -> bytes:
    """Returns the key as bytes. The nodes check its length."""
    if isinstance(idempotency_key, str):
        return checked_text("idempotency_key", idempotency_key).encode()
    if not isinstance(idempotency_key, bytes):
        raise TypeError(f"idempotency_key must be bytes or str, not {type(idempotency_key).__name__}")
    return idempotency_key
