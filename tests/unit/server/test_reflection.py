"""Reflection, beyond what grpcurl asks of it."""

from contextlib import AsyncExitStack

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub

from tests.unit.server.serving import address_of, started

pytestmark = pytest.mark.usefixtures("transport")


async def test_a_method_is_a_symbol_whose_file_has_comments(stack: AsyncExitStack) -> None:
    address = address_of(await started(stack, node_id="n1"))
    names = ("CacheService", "CacheService.Get", "CacheService.Nothing", "Nothing.Get")
    requests = [ServerReflectionRequest(file_containing_symbol=f"cacheservice.v1.{name}") for name in names]
    async with grpc.aio.insecure_channel(address) as channel:
        call = ServerReflectionStub(channel).ServerReflectionInfo(iter(requests))  # type: ignore[operator, arg-type]
        service, method, *unknown = [response async for response in call]
    assert method.HasField("file_descriptor_response")
    assert method.file_descriptor_response == service.file_descriptor_response
    file = FileDescriptorProto.FromString(method.file_descriptor_response.file_descriptor_proto[0])
    comments = {tuple(each.path): each.leading_comments for each in file.source_code_info.location}
    index = [each.name for each in file.service[0].method].index("GetOrLease")
    assert (
        "ReleaseLease" in comments[file.SERVICE_FIELD_NUMBER, 0, file.service[0].METHOD_FIELD_NUMBER, index]
    )
    assert [each.error_response.error_code for each in unknown] == [grpc.StatusCode.NOT_FOUND.value[0]] * 2


async def test_only_the_services_of_applications_and_operators_are_listed(stack: AsyncExitStack) -> None:
    requests = [
        ServerReflectionRequest(list_services=""),
        ServerReflectionRequest(file_containing_symbol="cacheservice.driver.v1.DriverService"),
    ]
    async with grpc.aio.insecure_channel(address_of(await started(stack))) as channel:
        call = ServerReflectionStub(channel).ServerReflectionInfo(iter(requests))  # type: ignore[operator, arg-type]
        listed, driver = [response async for response in call]
    packages = {each.name.rpartition(".")[0] for each in listed.list_services_response.service}
    assert packages == {"cacheservice.v1", "grpc.health.v1", "grpc.reflection.v1alpha"}
    assert driver.HasField("file_descriptor_response")
