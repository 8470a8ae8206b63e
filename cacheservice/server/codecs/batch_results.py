"""Serialises the responses of BatchGet, BatchSet and BatchDelete, which have the same layout.

Each result is written as the response of its own rpc is. Adding it to a protobuf message takes longer than
executing its operation.
"""

from typing import Final

from librt.strings import BytesWriter

from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import CacheServiceError
from cacheservice.node.operations import DeleteResult, GetResult, Result, SetResult
from cacheservice.server.codecs import encode
from cacheservice.wire.format import tag, varint
from cacheservice.wire.status import to_status

BYTES_PER_STEP: Final = 512 * 1024
RESULT_BYTES: Final = 4 * 1024
ERROR_BYTES: Final = 8 * RESULT_BYTES
"""Towards BYTES_PER_STEP, a result counts as RESULT_BYTES plus its value, and an error as ERROR_BYTES."""
UNCOPIED_BYTES: Final = 16 * 1024
"""Size from which a value stays a part of its own."""

_RESULTS: Final = tag(driver_pb2.BatchGetResponse.RESULTS_FIELD_NUMBER)
_RESPONSE: Final = tag(driver_pb2.GetResult.RESPONSE_FIELD_NUMBER)
_ERROR: Final = tag(driver_pb2.GetResult.ERROR_FIELD_NUMBER)


def add_results(parts: encode.SerializedParts, results: list[Result], first: int) -> int:
    """Appends one step of the results from position `first` on. Returns the position of the next."""
    out, room, row = BytesWriter(), BYTES_PER_STEP, first
    while row < len(results) and room > 0:
        result = results[row]
        row += 1
        room -= RESULT_BYTES
        if isinstance(result, GetResult):
            value = result.value
            if isinstance(value, bytes) and len(value) < UNCOPIED_BYTES:
                _write(out, _RESPONSE, encode.serialized_get(result, value))
                room -= len(value)
            else:
                _write(out, _RESPONSE, encode.get_without_value(result), len(value))
                parts += [out.getvalue(), value]
                out.truncate(0)
        elif isinstance(result, SetResult):
            _write(out, _RESPONSE, encode.set_(result))
        elif isinstance(result, DeleteResult):
            _write(out, _RESPONSE, encode.delete(result))
        else:
            assert isinstance(result, CacheServiceError)
            _write(out, _ERROR, to_status(result).SerializeToString())
            room -= ERROR_BYTES
    if len(out):
        parts.append(out.getvalue())
    return row


def _write(out: BytesWriter, field: bytes, message: bytes, following: int = 0) -> None:
    """Writes one result. `following` bytes of its message are left to the caller."""
    size = len(message) + following
    length = varint(size)
    out.write(_RESULTS)
    out.write(varint(len(field) + len(length) + size))
    out.write(field)
    out.write(length)
    out.write(message)
