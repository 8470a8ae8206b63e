"""Tells servers and job workers, which live to repeat a failed deletion, from scripts, which may not."""

from __future__ import annotations

import gc
import sys
import threading
from itertools import chain, starmap
from operator import attrgetter
from types import FrameType
from typing import Final

_EMBEDDING_SERVERS: Final = ("uwsgi", "mod_wsgi", "gunicorn.workers.base")
"""Modules that only a running server has. Its code need not be on a stack, as in C or under gevent."""
_RUNNING: Final = tuple(
    f"{name}."
    for name in (
        *("cheroot", "daphne", "gevent.pywsgi", "granian", "hypercorn", "uvicorn", "waitress"),
        *("aiohttp.web_protocol", "sanic.http", "tornado.web", "werkzeug.serving", "wsgiref.handlers"),
        *("django.core.handlers", "django.core.management.commands.runserver", "flask.app", "starlette"),
        *("grpc._server", "channels.worker"),
        *("arq.worker", "billiard.pool", "celery.apps", "celery.worker", "django_q.cluster"),
        *("dramatiq.worker", "huey.consumer", "procrastinate.worker", "taskiq.receiver"),
        *("django_tasks.backends.database.management", "django_tasks_db.management"),
    )
)
"""Packages whose code runs only in a server or worker. Scripts import them too, so that says nothing.

RQ is missing, because each of its jobs has a process that ends with it.
"""

_is_declared = False
_walking: Final = threading.RLock()


def declare_long_lived() -> None:
    """Says that this process is a server or worker, so that the adapters queue its failed deletions."""
    global _is_declared
    _is_declared = True


def is_long_lived() -> bool:
    """Whether a known server or job worker runs in this process. It is slow, so ask only after failures."""
    if _is_declared or any(name in sys.modules for name in _EMBEDDING_SERVERS):
        return True
    return any(f"{frame.f_globals.get('__name__')}.".startswith(_RUNNING) for frame in _all_frames())


def _all_frames() -> list[FrameType]:
    """Returns the frames of all threads. Python 3.11 can crash if a thread runs while its stack is walked.

    So the walk is a single call that runs no bytecode, during which the collector calls no finalizer.
    """
    frames = [sys._getframe()]  # noqa: SLF001
    tops = chain.from_iterable(map(dict.values, starmap(sys._current_frames, [()])))  # noqa: SLF001
    callers = filter(None, map(attrgetter("f_back"), frames))  # It also visits those that are appended.
    is_locked = _walking.acquire(timeout=1)  # A fork may have left it locked.
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        frames.extend(chain(tops, callers))
    finally:
        if was_enabled:
            gc.enable()
        if is_locked:
            _walking.release()
    return frames
