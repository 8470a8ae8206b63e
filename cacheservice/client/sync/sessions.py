"""Gives each call of a blocking client to its thread's session, also after a fork."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from typing import Any

from cacheservice.client.batching.abandoned import AbandonedWrites
from cacheservice.client.batching.batch import Operation
from cacheservice.client.batching.router import Router
from cacheservice.client.sync.driver import BlockingDriver
from cacheservice.client.sync.nodes import BlockingNodes
from cacheservice.client.sync.session import Call, Session, call_of
from cacheservice.client.telemetry import ClientTelemetry
from cacheservice.rpc.channel import real_time
from cacheservice.telemetry.otel import traceparent_of_call


class Sessions:
    """The main thread has a session of its own, so that signal handlers never hold up other threads.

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
        self._sessions: dict[bool, Session] = {}
        self._process: int = os.getpid()
        self._main_thread: int = threading.main_thread().ident or 0

    def current(self) -> Session:
        """Returns the calling thread's session."""
        return self._of(threading.get_ident())

    def _of(self, thread: int) -> Session:
        self.detect_fork()
        is_main = thread == self._main_thread
        session = self._sessions.get(is_main)
        if session is None or session.is_retired:
            if session is not None:
                self._sessions.pop(is_main, None)
            session = self._sessions.setdefault(
                is_main, Session(self._nodes, self._new_router, self._timeout)
            )
        return session

    def execute(self, operation: Operation) -> Any:
        return self.run(call_of(operation))

    def run(self, call: Call) -> Any:
        """Returns the call's result, or raises its error."""
        if self._telemetry.is_enabled:
            call.traceparent = traceparent_of_call()
        thread: int = threading.get_ident()
        session = self._of(thread)
        session.run(call, thread)
        if call.router is not None and self._zone is not None and call.began >= self._nodes.refresh_at:
            self.refresh_topology(call.began)
            session.end_quiet()
        return call.future.result()

    def refresh_topology(self, began: float) -> None:
        """Fetches the topology within the timeout of a call that `began` at this time."""
        if self._zone is not None:
            self._nodes.refresh(self._zone, began + self._timeout)

    def detect_fork(self) -> None:
        """Closes this process's copies of its parent's sockets. uWSGI forks without Python's hooks."""
        if self._process != os.getpid():
            sessions, self._sessions = self._sessions, {}
            for session in sessions.values():
                session.retire()
            self._nodes.disconnect()
            self._process, self._main_thread = os.getpid(), threading.main_thread().ident or 0

    def close(self) -> None:
        self.detect_fork()
        for session in list(self._sessions.values()):
            session.close()
        self._nodes.disconnect()

    def abandoned(self) -> AbandonedWrites:
        """Returns the writes that any thread has given up, and that may still be executed."""
        writes = AbandonedWrites()
        for session in list(self._sessions.values()):
            session.copy_abandoned(writes)
        writes.expire(real_time())
        return writes
