"""The service that gRPC's official interoperability tests call, on this project's server.

Its messages are those of grpc/testing/messages.proto that these tests need.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
from functools import partial
from typing import Any

import grpc
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass

from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.http2.connection import Stream
from cacheservice.rpc.http2.dispatch import Handler
from tests.unit.rpc.handlers import add_handlers

SERVICE = "grpc.testing.TestService"
ECHOED = "x-grpc-test-echo-initial"
ECHOED_LAST = "x-grpc-test-echo-trailing-bin"
MESSAGES = {
    "Empty": (),
    "BoolValue": (("value", 1, "bool"),),
    "Payload": (("type", 1, "int32"), ("body", 2, "bytes")),
    "EchoStatus": (("code", 1, "int32"), ("message", 2, "string")),
    "SimpleRequest": (
        ("response_size", 2, "int32"),
        ("payload", 3, "Payload"),
        ("response_compressed", 6, "BoolValue"),
        ("response_status", 7, "EchoStatus"),
        ("expect_compressed", 8, "BoolValue"),
    ),
    "SimpleResponse": (("payload", 1, "Payload"),),
    "StreamingInputCallRequest": (("payload", 1, "Payload"), ("expect_compressed", 2, "BoolValue")),
    "StreamingInputCallResponse": (("aggregated_payload_size", 1, "int32"),),
    "ResponseParameters": (("size", 1, "int32"), ("interval_us", 2, "int32"), ("compressed", 3, "BoolValue")),
    "StreamingOutputCallRequest": (
        ("response_parameters", 2, "*ResponseParameters"),
        ("payload", 3, "Payload"),
        ("response_status", 7, "EchoStatus"),
    ),
    "StreamingOutputCallResponse": (("payload", 1, "Payload"),),
}
"""Fields by message: name, number and type, with a * for repeated ones."""


def _file() -> FileDescriptorProto:
    file = FileDescriptorProto(name="interop.proto", package="grpc.testing", syntax="proto3")
    for name, fields in MESSAGES.items():
        message = file.message_type.add(name=name)
        for field, number, kind in fields:
            made = message.field.add(name=field, number=number)
            made.label = FieldDescriptorProto.LABEL_REPEATED if kind[0] == "*" else made.LABEL_OPTIONAL
            if kind.strip("*") in MESSAGES:
                made.type, made.type_name = made.TYPE_MESSAGE, f".grpc.testing.{kind.strip('*')}"
            else:
                made.type = FieldDescriptorProto.Type.Value(f"TYPE_{kind.upper()}")
    return file


_POOL = DescriptorPool()
_POOL.Add(_file())


def message(name: str) -> Any:
    """The class of that message."""
    return GetMessageClass(_POOL.FindMessageTypeByName(f"grpc.testing.{name}"))


def _response(name: str, size: int) -> Any:
    return message(name)(payload={"body": bytes(size)})


class NotingCompression:
    """Passes a call's events on to its receiver, and notes which requests came compressed.

    As in grpcio, the context does not tell a method that. No method of a node asks, so only these tests pay
    for remembering it.
    """

    def __init__(self, handler: Handler, stream: Stream) -> None:
        self.compressed: deque[bool] = deque()
        self._stream = stream
        self._receiver = handler(stream)

    def message_received(self, message: bytes) -> None:
        self.compressed.append(self._stream._is_compressed)
        self._receiver.message_received(message)

    def __getattr__(self, event: str) -> Any:
        return getattr(self._receiver, event)


async def _check_compression(request: Any, context: Any) -> None:
    """Ends the call if its next request says that it is compressed, and was not."""
    was_compressed = context.stream.receiver.compressed.popleft()
    if request.expect_compressed.value and not was_compressed:
        await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the request was not compressed")


async def _begin(context: Any) -> None:
    """Sends the caller's metadata back, if there is any for that."""
    metadata = dict(context.invocation_metadata())
    if ECHOED_LAST in metadata:
        context.set_trailing_metadata(((ECHOED_LAST, metadata[ECHOED_LAST]),))
    if ECHOED in metadata:
        await context.send_initial_metadata(((ECHOED, metadata[ECHOED]),))


async def _end(request: Any, context: Any) -> None:
    """Ends the call, if that is what the request asks for."""
    status = request.response_status
    if status.code:
        [code] = [code for code in grpc.StatusCode if code.value[0] == status.code]
        await context.abort(code, status.message)


async def empty(_: Any, context: Any) -> Any:
    await _begin(context)
    return message("Empty")()


async def unary(request: Any, context: Any) -> Any:
    await _check_compression(request, context)
    if request.response_compressed.value:
        context.set_compression(grpc.Compression.Gzip)
    await _begin(context)
    await _end(request, context)
    return _response("SimpleResponse", request.response_size)


async def _responses(request: Any, context: Any) -> None:
    for parameters in request.response_parameters:
        await asyncio.sleep(parameters.interval_us / 1_000_000)
        if not parameters.compressed.value:
            context.disable_next_message_compression()
        await context.write(_response("StreamingOutputCallResponse", parameters.size))


async def streaming_output(request: Any, context: Any) -> None:
    context.set_compression(grpc.Compression.Gzip)
    await _begin(context)
    await _responses(request, context)


async def streaming_input(requests: AsyncIterator[Any], context: Any) -> Any:
    await _begin(context)
    size = 0
    async for request in requests:
        await _check_compression(request, context)
        size += len(request.payload.body)
    return message("StreamingInputCallResponse")(aggregated_payload_size=size)


async def full_duplex(requests: AsyncIterator[Any], context: Any) -> None:
    await _begin(context)
    async for request in requests:
        await _end(request, context)
        await _responses(request, context)


def interop_methods() -> Methods:
    """The methods of the service."""
    output = "StreamingOutputCall"
    handlers = {
        "EmptyCall": (grpc.unary_unary_rpc_method_handler, empty, "Empty", "Empty"),
        "UnaryCall": (grpc.unary_unary_rpc_method_handler, unary, "SimpleRequest", "SimpleResponse"),
        output: (
            grpc.unary_stream_rpc_method_handler,
            streaming_output,
            f"{output}Request",
            f"{output}Response",
        ),
        "StreamingInputCall": (
            grpc.stream_unary_rpc_method_handler,
            streaming_input,
            "StreamingInputCallRequest",
            "StreamingInputCallResponse",
        ),
        "FullDuplexCall": (
            grpc.stream_stream_rpc_method_handler,
            full_duplex,
            f"{output}Request",
            f"{output}Response",
        ),
    }
    methods = Methods()
    add_handlers(
        methods,
        SERVICE,
        {
            name: make(work, message(request).FromString, message(response).SerializeToString)
            for name, (make, work, request, response) in handlers.items()
        },
    )
    methods.handlers = {path: partial(NotingCompression, each) for path, each in methods.handlers.items()}
    return methods
