"""Converts the flat messages HASH_GET and HASH_SET, so that common calls on hashes avoid protobuf's cost.

Protobuf's objects appear only if the operation is forwarded, or its result is large or that of a retry.
"""

from collections.abc import Sequence
from typing import Any, Final

from cacheservice.errors import InvalidArgument
from cacheservice.limits import MAX_BATCH, MAX_MEMBER_BYTES
from cacheservice.node.collections.edit import Edit
from cacheservice.node.collections.hashes import NEVER
from cacheservice.node.collections.stored import StoredCollection
from cacheservice.node.operations import (
    CollectionRead,
    CollectionWritten,
    GetOutcome,
    ReadCollection,
    WriteCollection,
)
from cacheservice.server.codecs import collections
from cacheservice.v1 import collections_pb2 as pb
from cacheservice.wire import flat
from cacheservice.wire.flat import MAX_FLAT_BYTES, FlatRequest, FlatResponse

_HIT: Final = int(GetOutcome.HIT)
_MISS: Final = int(GetOutcome.MISS)
_RESPONSE_TYPE: Final[Any] = pb.HashSetResponse


class HashSetResponse:
    """A cheap substitute for `pb.HashSetResponse`. It must keep the name, which results for retries store."""

    def __init__(self, added: int) -> None:
        self.added = added

    def SerializeToString(self) -> bytes:  # noqa: N802
        return flat.varint_field(0x10, self.added)


class _FieldRead:
    def __init__(self, request: FlatRequest) -> None:
        self._request = request

    def read(self, opened: Sequence[StoredCollection]) -> tuple[Any, int]:
        """Returns the field's value, or None, and its size. A large value comes in a HashGetResponse."""
        value = collections.hash_value(opened[0], self._request.value)
        size = 0 if value is None else len(value)
        if size < MAX_FLAT_BYTES:
            return value, size
        general: Any = collections.decode(flat.hash_request(self._request))
        response, size = general.read(opened)
        return response, size


class _FieldsWrite:
    def __init__(self, fields: list[tuple[bytes, bytes]], ttl_ms: int, if_absent: bool) -> None:
        self._fields = fields
        self._ttl_ms = ttl_ms
        self._if_absent = if_absent

    def write(self, stored: StoredCollection) -> tuple[Edit | None, Any]:
        expires = stored.now + self._ttl_ms if self._ttl_ms else NEVER
        fields = {name: (value, expires) for name, value in self._fields}
        edit, added = stored.as_hash().set(fields, if_absent=self._if_absent)
        return edit, HashSetResponse(added)


def get(request: FlatRequest) -> ReadCollection:
    """Decodes a HASH_GET whose key is valid."""
    _check_name("names", request.value)
    return ReadCollection(request.key, _FieldRead(request).read, request)


def set_(request: FlatRequest) -> WriteCollection:
    """Decodes a HASH_SET whose key and numbers are valid."""
    sent = flat.read_fields(request.value)
    if sent is None:
        raise InvalidArgument.of("value", "hash fields with only a name and then a value", "other bytes")
    if len(sent) > MAX_BATCH:
        raise InvalidArgument.of("fields", f"at most {MAX_BATCH} elements", str(len(sent)))
    field_ttl_ms, if_absent, renews = request.numbers
    for name, _ in sent:
        _check_name("fields", name)
    write = _FieldsWrite(sent, field_ttl_ms, if_absent == 1).write
    return WriteCollection(
        request.key, write, None, request, _RESPONSE_TYPE, True, request.ttl_ms, renews == 1
    )


def _check_name(field: str, name: bytes) -> None:
    try:
        if 1 <= len(name) <= MAX_MEMBER_BYTES and name.decode():
            return
        found = f"{len(name)} bytes"
    except UnicodeDecodeError:
        found = "other bytes"
    raise InvalidArgument.of(field, f"1 to {MAX_MEMBER_BYTES} bytes of UTF-8", found)


def found(result: CollectionRead) -> FlatResponse | None:
    """Encodes the result of a HASH_GET. Returns None if it is too large."""
    if result.size >= MAX_FLAT_BYTES:
        return None
    value = result.response
    if value is not None and not isinstance(value, bytes):
        fields = value.fields
        value = fields[0].value if fields else None
    return FlatResponse(_MISS) if value is None else FlatResponse(_HIT, value)


def written(result: CollectionWritten) -> FlatResponse:
    """Encodes the result of a HASH_SET."""
    added: int = result.response.added
    return FlatResponse(result.outcome, b"", result.version, (result.replicas, result.size, added))
