"""The event loop of a SyncClient's background thread: uvloop if it is installed."""

import asyncio
import selectors
import socket
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any

from cacheservice.rpc.channel import real_time
from cacheservice.util import uwsgi
from cacheservice.util.greenlets import is_patched, new_poll
from cacheservice.util.threads import try_start_thread

__all__ = ["new_event_loop", "outside_running_loop"]


class _GreenletSelector(selectors.PollSelector):
    """Waits in the hub of the loop's thread. gevent's own selector uses that of the loop's creator."""

    _selector_cls = staticmethod(new_poll)


class _StandardLoop(asyncio.SelectorEventLoop):
    """Like uvloop, it ignores freezegun, and has no executor, whose threads stay and refuse work at exit."""

    def __init__(self) -> None:
        super().__init__(_GreenletSelector() if is_patched() else None)

    def time(self) -> float:
        return real_time()

    async def getaddrinfo(self, host: Any, port: Any, **options: Any) -> Any:
        found: Future[Any] = Future()
        found.set_running_or_notify_cancel()

        def look_up() -> None:
            try:
                found.set_result(socket.getaddrinfo(host, port, **options))
            except Exception as error:
                found.set_exception(error)

        resolver = try_start_thread(look_up, "cacheservice resolver")
        if resolver is None:
            look_up()
        try:
            return await asyncio.wrap_future(found)
        finally:
            if resolver is not None and found.done():
                resolver.join()


try:
    from uvloop import new_event_loop as _fastest_loop
except ModuleNotFoundError:
    _fastest_loop = _StandardLoop  # type: ignore[assignment]


def new_event_loop() -> asyncio.AbstractEventLoop:
    # The threads in which uvloop looks names up never end.
    return _StandardLoop() if uwsgi.is_master() else _fastest_loop()


@contextmanager
def outside_running_loop() -> Iterator[None]:
    """Lets this thread run another event loop, even from within a task."""
    loop = asyncio._get_running_loop()  # noqa: SLF001
    task = asyncio.current_task() if loop else None
    if loop and task:
        asyncio._leave_task(loop, task)  # noqa: SLF001
    asyncio._set_running_loop(None)  # noqa: SLF001
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)  # noqa: SLF001
        if loop and task:
            asyncio._enter_task(loop, task)  # noqa: SLF001
