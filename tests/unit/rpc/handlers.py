"""Helpers for tests that reach into the builtin server."""

from collections.abc import Callable, Mapping
from typing import Any

import pytest

from cacheservice.rpc.builtin.calls import Methods
from cacheservice.rpc.builtin.server import BuiltinServer
from cacheservice.rpc.server import Method, Pipeline
from cacheservice.server.app import NodeServer

only_builtin = pytest.mark.parametrize("transport", ["builtin"], indirect=True)
"""Marks a test that would otherwise run on both transports."""


def builtin_of(node: NodeServer) -> BuiltinServer:
    assert isinstance(node._server, BuiltinServer)
    return node._server


def pipelined(parse: Callable[[bytes], Any], begin: Callable[[Any], Any], **options: Any) -> Method:
    """Returns a method that serves each stream with `Pipeline(begin, **options)`."""
    return Method(lambda _: Pipeline(begin, **options), parse, bytes, True, True, is_pipelined=True)


def add_handlers(methods: Methods, service: str, handlers: Mapping[str, Any]) -> None:
    """Adds grpcio's method handlers, which are given by name."""
    for name, each in handlers.items():
        handler = each.unary_unary or each.unary_stream or each.stream_unary or each.stream_stream
        codecs = each.request_deserializer, each.response_serializer
        method = Method(handler, *codecs, each.request_streaming, each.response_streaming)
        methods.add(f"/{service}/{name}", method)
