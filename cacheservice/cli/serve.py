"""serve: runs a node or several workers. Its flags are generated from the settings in config.py."""

from __future__ import annotations

import asyncio
import inspect
import logging
import os
import re
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path, PurePosixPath
from tomllib import TOMLDecodeError
from typing import Annotated, Any

import typer
import uvloop
from pydantic import BaseModel, ByteSize, ValidationError
from pydantic_settings import SettingsError

from cacheservice.address import join_address, split_address
from cacheservice.cli.log import configure_logging
from cacheservice.cli.output import fail
from cacheservice.cli.supervisor import Program, Supervisor
from cacheservice.errors import NodeIdTaken
from cacheservice.server.config import (
    INSTEAD_OF_HOST,
    MIN_BUFFER_BYTES,
    MIN_MEMORY,
    MiB,
    Settings,
    description_of,
)
from cacheservice.server.process.memory import SLACK_BYTES, configure_allocator
from cacheservice.server.process.stop_signals import ignore_stop_signals, on_stop_signal
from cacheservice.server.running import serve as serve_node
from cacheservice.setting_names import ENV_PREFIX, flag_of, variable_of

_log = logging.getLogger(__name__)

_CLIENT_VARIABLES = ("TARGET", "TLS_TOKEN")
"""Environment variables, without their prefix, that client commands read and that are not node settings."""
_SIMILARITY = 0.75
_KUBERNETES_SERVICE_VARIABLE = re.compile(
    r"(?:\w+_)?(?:SERVICE_HOST|SERVICE_PORT(?:_\w+)?|PORT_\d+_(?:TCP|UDP|SCTP)(?:_(?:PROTO|PORT|ADDR))?)=.*"
    r"|(?:\w+_)?PORT=\w+://.*"
)
"""Variables that Kubernetes adds for a Service called cacheservice, or cacheservice-NAME."""

ENTRIES_FACTOR = 1.15
"""Upper bound of the resident memory for entries, as a multiple of max_memory (docs/operations/memory.md)."""
KERNEL_FACTOR = 1.1
"""A container's memory use as a multiple of its process's: kernel socket buffers are charged to it, too."""
_DEFAULT_BUFFERS = 1 / 8
_UNLIMITED = 1 << 60
"""Memory limits of at least this size mean "unlimited": cgroup v1 reports nearly 2^63 if no limit is set."""

_STOP_SLACK_SECONDS = 15.0
"""Time in addition to drain_seconds that a node may take to leave the cluster and finish its requests."""


def serve(**flags: str | None) -> None:
    """Run a node, or several workers, until SIGTERM or Ctrl-C.

    All settings can also be given as environment variables or in a TOML file.
    """
    settings, warnings = _load_settings(flags)
    configure_allocator()
    configure_logging(settings)
    for warning in warnings:
        _log.warning("%s", warning)
    if settings.workers > 1:
        raise typer.Exit(asyncio.run(run_workers(settings)))
    try:
        run_node(settings)
    except (OSError, NodeIdTaken) as error:
        fail(str(error))


def _load_settings(flags: Mapping[str, str | None]) -> tuple[Settings, list[str]]:
    """Returns the settings and warnings about them. Exits with code 2 if some cannot be used."""
    unknown = unknown_variables(os.environ)
    if any(name.upper() == variable_of("host") and os.environ[name] for name in unknown):
        fail(f"{variable_of('host')} is not a setting: {INSTEAD_OF_HOST}", code=2)
    if misspelt := [
        f"{name} is not a setting; did you mean {suggestion}?"
        for name, suggestion in unknown.items()
        if suggestion
    ]:
        fail("; ".join(misspelt), code=2)
    try:
        settings = Settings(**{name: value for name, value in flags.items() if value is not None})  # type: ignore[arg-type]
        settings, warning = resolve_max_memory(settings, container_limit(), machine_memory())
    except ValidationError as error:
        fail(format_validation_error(error), code=2)
    except (SettingsError, TOMLDecodeError, OSError, MemoryTooSmall) as error:
        fail(str(error), code=2)
    ignored = [f"{name} is not a setting, and has no effect" for name in unknown]
    return settings, [*ignored, warning] if warning else ignored


def format_validation_error(error: ValidationError, *, within: tuple[str, ...] = ()) -> str:
    """Describes which settings are invalid and why. `within` is the path to them in the validated object."""
    return "; ".join(_format_error_detail(detail, len(within)) for detail in error.errors())


def run_node(
    settings: Settings,
    siblings: Sequence[str] = (),
    *,
    on_start: Callable[[], None] = lambda: None,
    parent_started_us: int = 0,
) -> None:
    """Runs one node until SIGTERM or SIGINT.

    Raises OSError if the address cannot be bound, and NodeIdTaken if another process has the same node_id.
    """
    configure_logging(settings)
    uvloop.run(serve_node(settings, siblings, on_start, parent_started_us))


def _format_error_detail(detail: Any, depth: int) -> str:
    where = ".".join(str(part) for part in detail["loc"][depth:])
    message = detail["msg"].removeprefix("Value error, ")
    got = f" (got {detail['input']!r})" if not message.startswith(repr(detail["input"])) else ""
    return f"{where}: {message}{got}" if where else message


def _flags() -> inspect.Signature:
    """Creates a text flag for each setting. `Settings` parses and checks the values, and refuses --host."""
    options = {
        name: typer.Option(flag_of(name), help=description_of(name))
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


def unknown_variables(environment: Mapping[str, str]) -> dict[str, str]:
    """Maps each unknown CACHESERVICE_ variable to the most similar setting's variable, or to ""."""
    known = [name.upper() for name in Settings.model_fields]
    found: dict[str, str] = {}
    for variable, value in environment.items():
        prefix, name = variable[: len(ENV_PREFIX)].upper(), variable[len(ENV_PREFIX) :].upper()
        if prefix != ENV_PREFIX or name in (*known, *_CLIENT_VARIABLES):
            continue
        if _KUBERNETES_SERVICE_VARIABLE.fullmatch(f"{name}={value}"):
            continue
        similar = get_close_matches(name, known, 1, _SIMILARITY)
        found[variable] = f"{ENV_PREFIX}{similar[0]}" if similar else ""
    return found


class MemoryTooSmall(ValueError):
    """The settings need more memory than the container or the machine has."""


def container_limit(root: Path = Path("/")) -> int | None:
    """The lowest memory limit of the process's control groups, in bytes; None if there is none.

    Reads versions 1 and 2 of control groups, below `root`.
    """
    try:
        groups = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return None
    found = [limit for group in groups for limit in _cgroup_limits(root, group)]
    return min((limit for limit in found if limit < _UNLIMITED), default=None)


def machine_memory() -> int:
    """The machine's memory in bytes."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")


def process_bytes(settings: Settings) -> int:
    """Returns an upper bound of the memory that the node uses, summed over its workers."""
    worker = settings.model_copy(update={"max_memory": ByteSize(settings.max_memory // settings.workers)})
    each = worker.max_memory * ENTRIES_FACTOR + SLACK_BYTES + worker.buffer_bytes
    return round(each * settings.workers)


def max_memory_for_limit(settings: Settings, limit: int) -> int:
    """The highest max_memory for a container with this limit, in whole MiB; 0 or less if there is none."""
    rest = limit / KERNEL_FACTOR / settings.workers - SLACK_BYTES
    if settings.max_buffer_memory is not None:
        each = (rest - settings.max_buffer_memory) / ENTRIES_FACTOR
    else:
        each = min((rest - MIN_BUFFER_BYTES) / ENTRIES_FACTOR, rest / (ENTRIES_FACTOR + _DEFAULT_BUFFERS))
    return int(each * settings.workers // MiB * MiB)


def resolve_max_memory(settings: Settings, limit: int | None, machine: int) -> tuple[Settings, str]:
    """Returns the settings with their final max_memory, and a warning if it may be too high (else "").

    An unset max_memory is derived from the container's `limit`. Raises MemoryTooSmall if the entries alone
    would exceed `limit` or the `machine`'s memory, both in bytes.
    """
    if "max_memory" not in settings.model_fields_set and limit is not None and limit < machine:
        return _fit_to_container(settings, limit), ""
    available = min(limit or machine, machine)
    limit_name = "the container's memory limit" if available == limit else "the machine's memory"
    if settings.max_memory >= available:
        raise MemoryTooSmall(
            f"max_memory ({_mib(settings.max_memory)}) must be less than {limit_name}, "
            f"which is {_mib(available)}"
        )
    needed = process_bytes(settings)
    if needed <= available:
        return settings, ""
    enough = max(0, max_memory_for_limit(settings, available))
    return settings, (
        f"with max_memory {_mib(settings.max_memory)} the process may take {_mib(needed)}, and be killed for "
        f"it: {limit_name} is {_mib(available)}, which is enough for max_memory {_mib(enough)}"
    )


def _fit_to_container(settings: Settings, limit: int) -> Settings:
    memory = max_memory_for_limit(settings, limit)
    if memory < settings.workers * MIN_MEMORY:
        smallest = settings.model_copy(update={"max_memory": settings.workers * MIN_MEMORY})
        least = _mib(round(process_bytes(smallest) * KERNEL_FACTOR))
        raise MemoryTooSmall(f"the container's memory limit ({_mib(limit)}) must be at least {least}")
    return settings.model_copy(update={"max_memory": ByteSize(memory)})


def _mib(size: int) -> str:
    return f"{-(-size // MiB):,} MiB"


def _cgroup_limits(root: Path, group: str) -> list[int]:
    """Returns the memory limits of a cgroup and its ancestors. `group` is a line of /proc/self/cgroup."""
    _, controllers, path = group.split(":", 2)
    if not controllers:
        folder, name = root / "sys/fs/cgroup", "memory.max"
    elif "memory" in controllers.split(","):
        folder, name = root / "sys/fs/cgroup/memory", "memory.limit_in_bytes"
    else:
        return []
    whole = PurePosixPath(path)
    return [
        limit
        for one in (whole, *whole.parents)
        if (limit := _read_limit(folder / one.relative_to("/") / name)) is not None
    ]


def _read_limit(file: Path) -> int | None:
    """Reads a cgroup's memory limit in bytes; None if the file is missing or says "max"."""
    try:
        return int(file.read_text())
    except (OSError, ValueError):
        return None


class WorkerConfig(BaseModel):
    """Configuration that the parent process sends to a worker, as one line of JSON on stdin."""

    settings: Settings
    siblings: tuple[str, ...]
    """Addresses of all workers of this parent."""
    parent_started_us: int
    """Start time of the parent process, in microseconds since 1970."""


def settings_of_workers(settings: Settings) -> list[Settings]:
    """Returns the settings of each worker."""
    return [_worker_settings(settings, number) for number in range(settings.workers)]


def programs(settings: Settings) -> list[Program]:
    """Returns the workers as programs for the supervisor.

    They get all settings from the parent, so that a restarted worker has the same ones as the others, even if
    the configuration file has changed.
    """
    workers = settings_of_workers(settings)
    siblings = tuple(worker.advertise or worker.listen for worker in workers)
    started_us = time.time_ns() // 1_000
    return [
        Program(
            worker.node_id,
            # The names identify the worker in a list of processes.
            (sys.executable, "-m", "cacheservice.cli.worker", worker.node_id, worker.listen),
            {name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)},
            # Unset settings must stay unset, because some may only be given together with others.
            WorkerConfig(settings=worker, siblings=siblings, parent_started_us=started_us)
            .model_dump_json(exclude_unset=True)
            .encode()
            + b"\n",
        )
        for worker in workers
    ]


async def run_workers(settings: Settings) -> int:
    """Runs the workers until SIGTERM or SIGINT. Returns the exit code."""
    supervisor = Supervisor(programs(settings), settings.drain_seconds + _STOP_SLACK_SECONDS)
    on_stop_signal(supervisor.stop)
    code = await supervisor.run()
    ignore_stop_signals()
    return code


def _worker_settings(settings: Settings, number: int) -> Settings:
    return settings.model_copy(
        update={
            "node_id": f"{settings.node_id}-w{number}",
            "listen": _offset_port(settings.listen, number),
            "advertise": settings.advertise and _offset_port(settings.advertise, number),
            "health_listen": settings.health_listen and _offset_port(settings.health_listen, number),
            "http_listen": settings.http_listen and _offset_port(settings.http_listen, number),
            "failure_domain": settings.failure_domain or settings.node_id,
            "max_memory": ByteSize(settings.max_memory // settings.workers),
            "workers": 1,
            "config": None,
        }
    )


def _offset_port(address: str, number: int) -> str:
    host, port = split_address(address)
    return join_address(host, port + number)
