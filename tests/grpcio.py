"""Opens grpcio channels, and converts grpcio's errors to those of cacheservice."""

from collections.abc import Sequence
from typing import Any

import grpc
import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.util.certificates import Pems
from cacheservice.wire.status import STATUS_DETAILS_KEY, from_call


def open_channel(address: str, options: Sequence[tuple[str, int]], pems: Pems | None) -> grpc.aio.Channel:
    """Opens a channel, with TLS if there are certificates."""
    if pems is None:
        return grpc.aio.insecure_channel(address, options=options)
    credentials = grpc.ssl_channel_credentials(pems.ca, pems.key, pems.cert)
    return grpc.aio.secure_channel(address, credentials, options=options)


def from_rpc_error(error: grpc.aio.AioRpcError) -> CacheServiceError:
    trailers = error.trailing_metadata() or ()
    details = [value for key, value in trailers if key == STATUS_DETAILS_KEY and isinstance(value, bytes)]
    return from_call(error.code().value[0], error.details() or "", details[0] if details else b"")


async def error_of(call: Any) -> CacheServiceError:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    assert caught.value.code() not in (grpc.StatusCode.UNKNOWN, grpc.StatusCode.INTERNAL)
    return from_rpc_error(caught.value)
