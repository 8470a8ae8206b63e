"""Streams a state, such as the topology or the health status, to callers whenever it changes."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

State = TypeVar("State")


class Notifier:
    """Wakes the open streams of one state. Call `changed` after every change, and `close` to end them."""

    def __init__(self) -> None:
        self._watchers: set[asyncio.Event] = set()
        self._closed = False

    @property
    def watchers(self) -> int:
        return len(self._watchers)

    def changed(self) -> None:
        for watcher in self._watchers:
            watcher.set()

    def close(self) -> None:
        self._closed = True
        self.changed()

    async def stream(self, current: Callable[[], State], send: Callable[[State], Awaitable[object]]) -> None:
        """Sends the current state, and then each new one, until `close` is called.

        Changes that arrive while a state is being sent are combined.
        """
        watcher = asyncio.Event()
        self._watchers.add(watcher)
        sent: State | None = None
        try:
            while not self._closed:
                watcher.clear()
                state = current()
                if state != sent:
                    sent = state
                    await send(state)
                else:
                    await watcher.wait()
        finally:
            self._watchers.discard(watcher)
