"""Reflection, beyond what grpcurl asks of it."""

from __future__ import annotations

from contextlib import AsyncExitStack

import grpc
import pytest
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

from tests.unit.server.serving import address_of, started

pytestmark = pytest.mark.usefixtures("transport")


async def test_a_method_is_a_symbol(stack: AsyncExitStack) -> None:
    address = address_of(await started(stack, node_id="n1"))
    names = ("CacheService", "CacheService.Get", "CacheService.Nothing", "Nothing.Get")
    requests = [ServerReflectionRequest(file_containing_symbol=f"cacheservice.v1.{name}") for name in names]
    async with grpc.aio.insecure_channel(address) as channel:
        call = ServerReflectionStub(channel).ServerReflectionInfo(iter(requests))  # type: ignore[operator, arg-type]
        service, method, *unknown = [response async for response in call]
    assert method.HasField("file_descriptor_response")
    assert method.file_descriptor_response == service.file_descriptor_response
    assert [each.error_response.error_code for each in unknown] == [grpc.StatusCode.NOT_FOUND.value[0]] * 2
