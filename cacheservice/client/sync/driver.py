"""The blocking driver of a Client: it gives each call a session that is open in this process."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from cacheservice.client.client import Client
from cacheservice.client.sync import forking
from cacheservice.client.sync.loop import Work, refuse_inside_work
from cacheservice.client.sync.session import Call, Session, SessionEnded


class Encoded:
    """The result of a call whose keys were read inline: the values that were found, still to be decoded."""

    def __init__(self, values: dict[str, bytes]) -> None:
        self.values = values


class Driver:
    """Runs coroutines with a Client from `new_client`, which it replaces with each session. Thread-safe."""

    def __init__(self, new_client: Callable[..., Client[Any]]) -> None:
        self.session: Session | None = None
        self._new_client = new_client
        self._nested: Driver | None = None
        """Serves calls from inside the session's loop, which cannot wait for that loop."""

    def run(self, work: Work, is_wait: bool = False, keys: list[str] | None = None) -> Any:
        """Runs `work` without a Task, and returns its result. See `Call` for the options."""
        while True:
            session = self.session
            if session is not None and session.is_led_by_this_thread():
                return self._run_nested(session, work, is_wait)
            if (
                session is None
                or session.is_stopping
                or session.process != os.getpid()
                or sys.is_finalizing()
            ):
                session = self._open()
            call = Call(work, is_wait)
            call.keys = keys
            session.run(call)
            if call.found is not None:
                return Encoded(call.found)
            if call.error is None:
                return call.result
            if not isinstance(call.error, SessionEnded):
                raise call.error

    def _run_nested(self, outer: Session, work: Work, is_wait: bool) -> Any:
        refuse_inside_work()
        self._nested = self._nested or Driver(partial(self._new_client, near_cache=None))
        try:
            return self._nested.run(work, is_wait)
        finally:
            if outer.client._near is not None:
                outer.submit(Call(Client._clear_near_cache))

    def submit(self, call: Call) -> None:
        """Starts the call without waiting for it. If it ends with SessionEnded, it must be repeated."""
        session = self.session
        if session is None or session.has_ended or session.process != os.getpid():
            session = self._open()
        session.submit(call)

    def close(self) -> None:
        """Waits for the calls in flight, and closes all connections. A later call opens them again."""
        if self.session is not None and not sys.is_finalizing():
            self.session.stop()
        if self._nested is not None:
            self._nested.close()

    def close_soon(self) -> None:
        """Closes all connections without waiting, as a finalizer must."""
        if self.session is not None and not sys.is_finalizing():
            self.session.stop_soon()
        if self._nested is not None:
            self._nested.close_soon()

    def _open(self) -> Session:
        forking.refuse_if_finalizing()
        forking.refuse_eventlet()
        previous = self.session
        if previous is not None:
            if not previous.is_stopping and previous.process == os.getpid():
                return previous
            previous.stop()
        with forking.opening():
            if self.session is None or self.session is previous:
                session = Session(self._new_client(), previous)
                # In this order: a signal handler may fork the process between any two lines.
                forking.opened(session)
                self.session = session
            return self.session
