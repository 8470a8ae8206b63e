"""The interface for callers: connections to gRPC servers, stubs, and streams. It does not need grpcio."""

import os
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from urllib.parse import quote

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.message_factory import GetMessageClass

from cacheservice.rpc.deadlines import real_time
from cacheservice.rpc.http2.blocking import PolledCall, PolledConnection, Poller
from cacheservice.rpc.http2.blocking_channel import BlockingChannel
from cacheservice.rpc.http2.calls import CallFailed, ClientCall, ConnectFailed
from cacheservice.rpc.http2.channel import CONNECT_SECONDS, Channel, Connector
from cacheservice.rpc.http2.headers import encode_headers
from cacheservice.rpc.http2.memory_budget import MemoryBudget
from cacheservice.rpc.http2.protocol import KEEPALIVE_SECONDS, MAX_AGE_SECONDS, PROBE_SECONDS
from cacheservice.util.certificates import Certificates

__all__ = [
    "CONNECT_SECONDS",
    "KEEPALIVE_SECONDS",
    "MAX_AGE_SECONDS",
    "PROBE_SECONDS",
    "BlockingChannel",
    "CallFailed",
    "Channel",
    "ClientCall",
    "ConnectFailed",
    "Connector",
    "MemoryBudget",
    "PolledCall",
    "PolledConnection",
    "Poller",
    "encode_headers",
    "node_connector",
    "real_time",
    "stub",
]


def node_connector(
    max_message_bytes: int,
    certificates: Certificates | None,
    shared_budget: MemoryBudget | None = None,
    host: str = "",
    accepts: Callable[[tuple[str, ...]], bool] | None = None,
    more_headers: Callable[[], bytes] = bytes,
    redial_seconds: float = 0.0,
) -> Connector:
    """Returns a connector to nodes: with TLS and the current `certificates`, or in plaintext if None.

    A node's certificate must contain `certificates.server_name`, or else `host`, or else the host of its
    address. `accepts` gets all names in the certificate, and can refuse the node. The variable
    OTEL_SERVICE_NAME is sent as the user agent, by which nodes group their statistics.
    """
    program = quote(os.environ.get("OTEL_SERVICE_NAME", ""))
    if certificates is None:
        return Connector(
            max_message_bytes,
            shared_budget=shared_budget,
            user_agent=program,
            more_headers=more_headers,
            redial_seconds=redial_seconds,
        )
    name = certificates.server_name or host
    return Connector(
        max_message_bytes,
        certificates.client_context,
        name,
        shared_budget,
        certificates.authorization,
        accepts,
        program,
        more_headers,
        redial_seconds,
    )


def stub(channel: Any, file: FileDescriptor, service: str) -> Any:
    """Returns an object with a function for each method of a service in the proto file.

    It can be used like the stub that grpcio generates for the service, and has its types. It lacks the
    kinds of methods that the channel cannot call.
    """
    described = file.services_by_name[service]
    functions = SimpleNamespace()
    for method in described.methods:
        kind = getattr(channel, "unary_stream" if method.server_streaming else "unary_unary", None)
        if kind is not None and not method.client_streaming:
            request, response = GetMessageClass(method.input_type), GetMessageClass(method.output_type)
            path = f"/{described.full_name}/{method.name}"
            setattr(functions, method.name, kind(path, request.SerializeToString, response.FromString))
    return functions
