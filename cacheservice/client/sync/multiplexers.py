"""Gives each call of a blocking client to its thread's multiplexer, also after a fork."""

import os
import threading
from collections.abc import Callable
from contextvars import ContextVar
from math import inf
from typing import Any, Final

from cacheservice.client.batching.abandoned import AbandonedWrites
from cacheservice.client.batching.batch import Operation
from cacheservice.client.batching.router import Router
from cacheservice.client.sync.driver import BlockingDriver
from cacheservice.client.sync.multiplexer import Call, Multiplexer, call_of
from cacheservice.client.sync.nodes import BlockingNodes
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.rpc.channel import real_time
from cacheservice.telemetry.otel import trace_of_call

GIVES_UP_AT: Final[ContextVar[float]] = ContextVar("cacheservice_gives_up_at", default=inf)
"""The `Call.gives_up_at` of the current thread's calls."""


class Multiplexers:
    """The main thread has a multiplexer of its own, so that signal handlers never hold up other threads.

    `zone` is the client's zone, or None if it does not route by the topology.
    """

    def __init__(
        self,
        nodes: BlockingNodes,
        new_router: Callable[[BlockingDriver], Router],
        timeout: float,
        telemetry: ClientTelemetry,
        zone: str | None,
    ) -> None:
        self._nodes = nodes
        self._new_router = new_router
        self._timeout = timeout
        self._telemetry = telemetry
        self._zone = zone
        self.needs_topology = zone is not None
        """Also set by loads and adapters, for the namespaces' policies. It costs a connection."""
        self._multiplexers: dict[bool, Multiplexer] = {}
        self._process: int = os.getpid()
        self._main_thread: int = threading.main_thread().ident or 0

    def current(self) -> Multiplexer:
        """Returns the calling thread's multiplexer."""
        return self._of(threading.get_ident())

    def _of(self, thread: int) -> Multiplexer:
        self.detect_fork()
        is_main = thread == self._main_thread
        multiplexer = self._multiplexers.get(is_main)
        if multiplexer is None or multiplexer.is_retired:
            if multiplexer is not None:
                self._multiplexers.pop(is_main, None)
            multiplexer = self._multiplexers.setdefault(
                is_main, Multiplexer(self._nodes, self._new_router, self._timeout)
            )
        return multiplexer

    def execute(self, operation: Operation) -> Any:
        return self.run(call_of(operation))

    def run(self, call: Call) -> Any:
        """Returns the call's result, or raises its error."""
        if self._telemetry.is_enabled:
            call.trace = trace_of_call()
        call.gives_up_at = GIVES_UP_AT.get()
        thread: int = threading.get_ident()
        multiplexer = self._of(thread)
        multiplexer.run(call, thread)
        if call.router is not None and self.needs_topology and call.began >= self._nodes.refresh_at:
            self.refresh_topology(call.began)
            multiplexer.end_quiet()
        return call.future.result()

    def refresh_topology(self, began: float) -> None:
        """Fetches the topology within the timeout of a call that `began` at this time."""
        if self.needs_topology:
            self._nodes.refresh(self._zone, began + self._timeout)

    def detect_fork(self) -> None:
        """Closes this process's copies of its parent's sockets. uWSGI forks without Python's hooks."""
        if self._process != os.getpid():
            multiplexers, self._multiplexers = self._multiplexers, {}
            for multiplexer in multiplexers.values():
                multiplexer.retire()
            self._nodes.disconnect()
            self._process, self._main_thread = os.getpid(), threading.main_thread().ident or 0

    def close(self) -> None:
        self.detect_fork()
        for multiplexer in list(self._multiplexers.values()):
            multiplexer.close()
        self._nodes.disconnect()

    def has_abandoned(self) -> bool:
        for multiplexer in list(self._multiplexers.values()):
            if multiplexer.may_have_abandoned():
                return bool(self.abandoned())
        return False

    def abandoned(self) -> AbandonedWrites:
        """Returns the writes that any thread has given up, and that may still be executed."""
        writes = AbandonedWrites()
        for multiplexer in list(self._multiplexers.values()):
            multiplexer.copy_abandoned(writes)
        writes.expire(real_time())
        return writes
