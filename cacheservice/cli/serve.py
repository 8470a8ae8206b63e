"""serve: runs a node or several workers. Its flags are generated from the settings in config.py."""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from tomllib import TOMLDecodeError
from typing import Annotated, Any

import typer
import uvloop
from pydantic import ValidationError
from pydantic_settings import SettingsError

from cacheservice.cli.log import settle_logging
from cacheservice.cli.memory_limit import MemoryTooSmall, container_limit, machine_memory, with_memory
from cacheservice.cli.output import fail
from cacheservice.cli.variables import unknown_variables
from cacheservice.cli.workers import run_workers
from cacheservice.errors import NodeIdTaken
from cacheservice.server.config import INSTEAD_OF_HOST, Settings, meaning_of
from cacheservice.server.process.memory import settle_allocator
from cacheservice.server.running import serve as serve_node
from cacheservice.setting_names import flag_of, variable_of

_log = logging.getLogger(__name__)


def serve(**flags: str | None) -> None:
    """Run a node, or several workers, until SIGTERM or Ctrl-C.

    All settings can also be given as environment variables or in a TOML file.
    """
    settings, warnings = _chosen(flags)
    settle_allocator()
    settle_logging(settings)
    for warning in warnings:
        _log.warning("%s", warning)
    if settings.workers > 1:
        raise typer.Exit(asyncio.run(run_workers(settings)))
    try:
        run_node(settings)
    except (OSError, NodeIdTaken) as error:
        fail(str(error))


def _chosen(flags: Mapping[str, str | None]) -> tuple[Settings, list[str]]:
    """Returns the settings and warnings about them. Exits with code 2 if some cannot be used."""
    unknown = unknown_variables(os.environ)
    if any(name.upper() == variable_of("host") and os.environ[name] for name in unknown):
        fail(f"{variable_of('host')} is no setting: {INSTEAD_OF_HOST}", code=2)
    if misspelt := [f"{name} is no setting, {meant} is" for name, meant in unknown.items() if meant]:
        fail("; ".join(misspelt), code=2)
    try:
        settings = Settings(**{name: value for name, value in flags.items() if value is not None})  # type: ignore[arg-type]
        settings, warning = with_memory(settings, container_limit(), machine_memory())
    except ValidationError as error:
        fail(problems(error), code=2)
    except (SettingsError, TOMLDecodeError, OSError, MemoryTooSmall) as error:
        fail(str(error), code=2)
    ignored = [f"{name} is no setting, and has no effect" for name in unknown]
    return settings, [*ignored, warning] if warning else ignored


def problems(error: ValidationError, *, within: tuple[str, ...] = ()) -> str:
    """Describes which settings are invalid and why. `within` is the path to them in the validated object."""
    return "; ".join(_problem(detail, len(within)) for detail in error.errors())


def run_node(
    settings: Settings,
    siblings: Sequence[str] = (),
    *,
    on_start: Callable[[], None] = lambda: None,
    parent_started_us: int = 0,
) -> None:
    """Runs the node until it is told to stop.

    Raises OSError if the address cannot be bound, and NodeIdTaken if another process has the same node_id.
    """
    settle_logging(settings)
    uvloop.run(serve_node(settings, siblings, on_start, parent_started_us))


def _problem(detail: Any, depth: int) -> str:
    where = ".".join(str(part) for part in detail["loc"][depth:])
    message = detail["msg"].removeprefix("Value error, ")
    got = f" (got {detail['input']!r})" if not message.startswith(repr(detail["input"])) else ""
    return f"{where}: {message}{got}" if where else message


def _flags() -> inspect.Signature:
    """Creates a text flag for each setting. `Settings` parses and checks the values, and refuses --host."""
    options = {
        name: typer.Option(flag_of(name), help=meaning_of(name))
        for name in Settings.model_fields
        if name != "namespaces"
    }
    options["host"] = typer.Option("--host", hidden=True)
    return inspect.Signature(
        [
            inspect.Parameter(
                name,
                inspect.Parameter.KEYWORD_ONLY,
                default=None,
                annotation=Annotated[str | None, option],
            )
            for name, option in options.items()
        ]
    )


serve.__signature__ = _flags()  # type: ignore[attr-defined]
