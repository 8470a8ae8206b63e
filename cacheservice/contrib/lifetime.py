"""Tells servers and job workers, which live to repeat a failed deletion, from scripts, which may not."""

import asyncio
import os
import socket
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from traceback import walk_stack
from types import FrameType
from typing import Any, Final

_EMBEDDING_SERVERS: Final = ("uwsgi", "mod_wsgi", "gunicorn.workers.base")
"""Modules that only a running server has. Its code need not be on a stack, as in C or under gevent."""
_RUNNING: Final = tuple(
    f"{name}."
    for name in (
        *("cheroot", "daphne", "gevent.pywsgi", "granian", "hypercorn", "uvicorn", "waitress"),
        *("aiohttp.web_protocol", "sanic.http", "tornado.web", "werkzeug.serving", "wsgiref.handlers"),
        *("django.core.handlers", "django.core.management.commands.runserver", "flask.app", "starlette"),
        *("grpc._server", "grpc.aio._server", "channels.worker"),
        *("arq.worker", "billiard.pool", "celery.apps", "celery.worker", "django_q.cluster"),
        *("dramatiq.worker", "huey.consumer", "procrastinate.worker", "taskiq.receiver"),
        *("faststream.app", "saq.worker", "streaq.worker", "temporalio.worker"),
        *("django_tasks.backends.database.management", "django_tasks_db.management"),
    )
)
"""Packages whose code runs only in a server or worker. Scripts import them too, so that says nothing.

Nothing else tells a worker, or a server with threads, from a script that has a pool or a port for metrics.
Servers with an event loop are listed for the systems on which `_accepts_connections` cannot see them.
RQ is missing, because each of its jobs has a process that ends with it.
"""

_is_declared = False


def declare_long_lived() -> None:
    """Says that this process is a server or worker, so that the adapters queue its failed deletions."""
    global _is_declared
    _is_declared = True


def is_long_lived() -> bool:
    """Whether a server or a known job worker runs in this process. It is slow, so ask only after failures."""
    if _is_declared or any(name in sys.modules for name in _EMBEDDING_SERVERS) or _accepts_connections():
        return True
    return any(_module(frame).startswith(_RUNNING) for frame in _all_frames())


def _accepts_connections() -> bool:
    """Whether the process has the port of an event loop, which may be one in C, as those of uvloop and gRPC.

    Such a port does not block, unlike the one on which a thread serves a script's metrics.
    """
    try:
        descriptors = map(int, os.listdir("/dev/fd"))
    except OSError:
        return False
    # A server may leak its port to the commands that it starts. They have no event loop, but its workers do.
    may_inherit = _running_loop() is not None
    for each in descriptors:
        with suppress(OSError):
            is_own = may_inherit or not os.get_inheritable(each)
            if is_own and stat.S_ISSOCK(os.fstat(each).st_mode) and _listens_without_blocking(each):
                return True
    return False


def _listens_without_blocking(descriptor: int) -> bool:
    if os.get_blocking(descriptor):  # First, because a default timeout makes a new socket object change it.
        return False
    borrowed = socket.socket(fileno=descriptor)
    try:
        return bool(borrowed.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    finally:
        borrowed.detach()


def _all_frames() -> Iterator[FrameType]:
    """Those of threads and of tasks. An async worker's own code is on no stack while one of its jobs runs."""
    frames = [frame for top in sys._current_frames().values() for frame, _ in walk_stack(top)]  # noqa: SLF001
    yield from frames
    for loop in _loops(frames):
        for task in asyncio.all_tasks(loop):
            awaited: Any = task.get_coro()
            while (frame := getattr(awaited, "cr_frame", None)) is not None:
                yield frame
                awaited = awaited.cr_await


def _loops(frames: list[FrameType]) -> set[asyncio.AbstractEventLoop]:
    """Includes the loops of other threads, since an async worker runs blocking jobs in a pool."""
    runners = (frame for frame in frames if _module(frame) in ("asyncio.runners.", "asyncio.base_events."))
    values = [_running_loop(), *(value for frame in runners for value in frame.f_locals.values())]
    found = (each.get_loop() if isinstance(each, asyncio.Task) else each for each in values)
    return {each for each in found if isinstance(each, asyncio.AbstractEventLoop)}


def _running_loop() -> asyncio.AbstractEventLoop | None:
    with suppress(RuntimeError):
        return asyncio.get_running_loop()
    return None


def _module(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}."
