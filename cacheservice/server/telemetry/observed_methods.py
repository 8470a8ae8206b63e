"""Registers methods so that their calls are observed."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import grpc

from cacheservice.rpc.methods import Methods
from cacheservice.server.telemetry.timing import UnaryMethod

Observe = Callable[[str, UnaryMethod], UnaryMethod]
"""Gets the name of a unary method, and what it does; returns a function that does the same."""


class ObservedMethods(Methods):
    """Methods whose unary calls are observed, from the parsed request to the response.

    Streams are not: they last as long as their callers like.
    """

    def __init__(self, observers: Iterable[Observe], first: Collection[str] = ()) -> None:
        """The last one of `observers` sees most of each call."""
        super().__init__(first)
        self._observers = tuple(observers)

    def add_registered_method_handlers(self, service: str, handlers: Mapping[str, Any]) -> None:
        super().add_registered_method_handlers(
            service,
            {name: self._observed(f"{service}/{name}", handler) for name, handler in handlers.items()},
        )

    def _observed(self, method: str, handler: Any) -> Any:
        if handler.unary_unary is None:
            return handler
        work = handler.unary_unary
        for observe in self._observers:
            work = observe(method, work)
        return grpc.unary_unary_rpc_method_handler(
            work, handler.request_deserializer, handler.response_serializer
        )
