"""Tells servers and job workers, which live to repeat a failed deletion, from scripts, which may not."""

from __future__ import annotations

import sys
from traceback import walk_stack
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
    return [frame for top in sys._current_frames().values() for frame, _ in walk_stack(top)]  # noqa: SLF001
