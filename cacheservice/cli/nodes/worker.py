"""Worker process of `serve --workers N`: a node that gets its settings from its parent.

If the parent exits, the worker shuts down gracefully, as after SIGTERM.
"""

import os
import signal
import sys
from contextlib import suppress
from threading import Thread
from typing import NoReturn

from pydantic import ValidationError

from cacheservice.cli.nodes.serve import WorkerConfig, run_node
from cacheservice.cli.nodes.settings import format_validation_error
from cacheservice.cli.nodes.supervisor import EXIT_NO_RESTART
from cacheservice.errors import NodeIdTaken
from cacheservice.persistence.names import UnusableFiles
from cacheservice.server.process.memory import configure_allocator

_STDIN, _STDOUT, _STDERR = 0, 1, 2


def main() -> None:
    line = sys.stdin.buffer.readline()
    if not line:
        return
    name = sys.argv[1]
    try:
        config = WorkerConfig.model_validate_json(line)
    except ValidationError as error:
        # The parent has checked the certificates, but their files may have changed since.
        _fail(name, format_validation_error(error, within=("settings",)))
    configure_allocator(config.settings.max_memory)
    Thread(target=_stop_when_parent_exits, daemon=True).start()
    try:
        run_node(
            config.settings,
            config.siblings,
            lends=config.lends,
            on_start=_notify_parent,
            parent_started_us=config.parent_started_us,
            exit_code=_exit_code,
        )
    except (OSError, NodeIdTaken) as error:
        _fail(name, str(error), _exit_code(error))


def _exit_code(error: Exception) -> int:
    return EXIT_NO_RESTART if isinstance(error, NodeIdTaken | UnusableFiles) else 1


def _fail(name: str, problem: str, code: int = 1) -> NoReturn:
    print(f"error: {name}: {problem}", file=sys.stderr)
    sys.exit(code)


def _notify_parent() -> None:
    """Reports a successful start, then redirects stdout to stderr, because the parent reads nothing more."""
    with suppress(BrokenPipeError):
        os.write(_STDOUT, b"\n")
    os.dup2(_STDERR, _STDOUT)


def _stop_when_parent_exits() -> None:
    # The parent never writes more, so this returns when its end of the pipe is closed.
    os.read(_STDIN, 1)
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    main()
