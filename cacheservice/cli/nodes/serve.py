"""serve: runs a node or several workers. Its flags are generated from the settings in config.py."""

import asyncio
import inspect
import logging
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Literal, get_args, get_origin

import typer
import uvloop
from pydantic import BaseModel, ByteSize

from cacheservice.cli.nodes.exit_watchdog import start_exit_watchdog
from cacheservice.cli.nodes.log import configure_logging
from cacheservice.cli.nodes.settings import InvalidSettings, load_settings, unknown_variables
from cacheservice.cli.nodes.supervisor import Program, Supervisor
from cacheservice.cli.terminal.output import fail
from cacheservice.errors import NodeIdTaken
from cacheservice.resp.lua.interpreter import MISSING_LUA, lupa_folder
from cacheservice.server.config import (
    MIN_MEMORY,
    SIZES,
    TABLES,
    InheritedSettings,
    MiB,
    Settings,
    default_of,
    description_of,
)
from cacheservice.server.process.control_group import container_limit
from cacheservice.server.process.memory import configure_allocator
from cacheservice.server.process.sizing import KERNEL_FACTOR, max_memory_for_limit, process_bytes
from cacheservice.server.process.stop_signals import ignore_stop_signals, on_stop_signal
from cacheservice.server.running import serve as serve_node
from cacheservice.util.address import join_address, split_address
from cacheservice.util.patterns import namespace_warning
from cacheservice.util.setting_names import ENV_PREFIX, flag_of

_log = logging.getLogger(__name__)

_STOP_SLACK_SECONDS = 28.0
"""Time in addition to drain_seconds that a node may take for its final snapshot, and to finish its requests.

It is below the 30 s that the manifests and the systemd unit allow.
"""


def serve(**flags: str | None) -> None:
    """Run a node, or several workers, until SIGTERM or Ctrl-C.

    Each flag, such as --max-memory, can also be an environment variable (CACHESERVICE_MAX_MEMORY) or a line
    in the --config file (max_memory). A SIZE is written as 512MiB or 2Gi, a DURATION as 30 (seconds) or 5m.
    """
    settings, lends, warnings = _load_settings(flags)
    configure_allocator(settings.max_memory)
    configure_logging(settings)
    for warning in warnings:
        _log.warning("%s", warning)
    if settings.workers > 1:
        raise typer.Exit(asyncio.run(run_workers(settings, lends=lends)))
    try:
        run_node(settings, lends=lends)
    except (OSError, NodeIdTaken) as error:
        fail(str(error))


def _load_settings(flags: Mapping[str, str | None]) -> tuple[Settings, bool, list[str]]:
    """Returns the settings, whether entries may exceed their max_memory, and warnings.

    Exits with code 2 if some settings cannot be used.
    """
    try:
        settings = load_settings({name: value for name, value in flags.items() if value is not None})
        lends = "max_memory" not in settings.model_fields_set
        settings, warning = resolve_max_memory(settings, container_limit(), machine_memory())
    except (InvalidSettings, OSError, MemoryTooSmall) as error:
        fail(str(error).replace("\n", "\nerror: "), code=2)
    if settings.redis_scripts and lupa_folder() is None:
        fail(MISSING_LUA, code=2)
    ignored = [f"{name} is not a setting, and has no effect" for name in unknown_variables(os.environ)]
    ignored += filter(None, map(namespace_warning, settings.namespaces))
    return settings, lends, [*ignored, warning] if warning else ignored


def run_node(
    settings: Settings,
    siblings: Sequence[str] = (),
    *,
    lends: bool = False,
    on_start: Callable[[], None] = lambda: None,
    parent_started_us: int = 0,
    exit_code: Callable[[Exception], int] = lambda _: 1,
) -> None:
    """Runs one node until SIGTERM or SIGINT.

    Raises OSError if the address cannot be bound, and NodeIdTaken if another process has the same node_id.
    If threads hang afterwards, it ends the process with 1, or with the `exit_code` of the error.
    """
    configure_logging(settings)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            runner.run(serve_node(settings, siblings, on_start, parent_started_us, lends=lends))
        except Exception as error:
            start_exit_watchdog(exit_code(error), error)
            raise
        start_exit_watchdog(1)


def _option(name: str) -> Any:
    annotation = Settings.model_fields[name].annotation
    kinds = (annotation, *get_args(annotation))
    choices = [choice for kind in kinds if get_origin(kind) is Literal for choice in get_args(kind)]
    unit = "SIZE" if name in SIZES else "DURATION" if name.endswith("_seconds") else "VALUE"
    default = default_of(name)
    return typer.Option(
        flag_of(name),
        metavar="|".join(choices) or unit,
        help=description_of(name) + (f"  [default: {default}]" if default else ""),
        autocompletion=(lambda: choices) if choices else None,
    )


def _flags() -> inspect.Signature:
    """Creates a text flag for each setting. `Settings` parses and checks the values, and refuses --host."""
    options = {
        name: _option(name)
        for name in sorted(Settings.model_fields, key=lambda name: name in InheritedSettings.model_fields)
        if name not in TABLES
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


class MemoryTooSmall(ValueError):
    """The settings need more memory than the container or the machine has."""


def machine_memory() -> int:
    """The machine's memory in bytes."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGESIZE")


def resolve_max_memory(settings: Settings, limit: int | None, machine: int) -> tuple[Settings, str]:
    """Returns the settings with their final memory_limit and max_memory, and a warning (else "").

    The container's `limit` is the default of memory_limit, from which an unset max_memory is derived. Raises
    MemoryTooSmall if the entries alone would exceed that or the `machine`'s memory, both in bytes.
    """
    available, limit_name = settings.memory_limit or machine, "memory_limit"
    if limit is not None and limit < min(available, machine):
        available, limit_name = limit, "the container's memory limit"
        settings = settings.model_copy(update={"memory_limit": ByteSize(limit)})
    if available > machine:
        raise MemoryTooSmall(
            f"memory_limit ({_mib(available)}) must be at most the machine's memory, which is {_mib(machine)}"
        )
    if settings.memory_limit is None:
        limit_name = "the machine's memory"
    elif "max_memory" not in settings.model_fields_set:
        return _fit_to_limit(settings, available, limit_name)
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


def _fit_to_limit(settings: Settings, limit: int, limit_name: str) -> tuple[Settings, str]:
    """Under a small limit, the reserve for connections costs the entries at most half of their memory."""
    fewest = settings.model_copy(update={"max_connections": 1})
    memory = max_memory_for_limit(fewest, limit)
    if memory < settings.workers * MIN_MEMORY:
        smallest = fewest.model_copy(update={"max_memory": settings.workers * MIN_MEMORY})
        least = _mib(round(process_bytes(smallest) * KERNEL_FACTOR))
        raise MemoryTooSmall(f"{limit_name} ({_mib(limit)}) must be at least {least}")
    safe = max_memory_for_limit(settings, limit)
    memory = max(safe, memory // 2 // MiB * MiB, settings.workers * MIN_MEMORY)
    chosen = settings.model_copy(update={"max_memory": ByteSize(memory)})
    if memory == safe:
        return chosen, ""
    return chosen, f"{limit_name} ({_mib(limit)}) leaves room for fewer connections than usual"


def _mib(size: int) -> str:
    return f"{-(-size // MiB):,} MiB"


class WorkerConfig(BaseModel):
    """Configuration that the parent process sends to a worker, as one line of JSON on stdin."""

    settings: Settings
    siblings: tuple[str, ...]
    """Addresses of all workers of this parent."""
    parent_started_us: int
    """Start time of the parent process, in microseconds since 1970."""
    lends: bool = False
    """Whether entries may exceed max_memory, because it was not set by hand."""


def settings_of_workers(settings: Settings) -> list[Settings]:
    """Returns the settings of each worker."""
    return [_worker_settings(settings, number) for number in range(settings.workers)]


def programs(settings: Settings, *, lends: bool = False) -> list[Program]:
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
            (sys.executable, "-m", "cacheservice.cli.nodes.worker", worker.node_id, worker.listen),
            {name: value for name, value in os.environ.items() if not name.startswith(ENV_PREFIX)},
            # Unset settings must stay unset, because some may only be given together with others.
            WorkerConfig(settings=worker, siblings=siblings, parent_started_us=started_us, lends=lends)
            .model_dump_json(exclude_unset=True)
            .encode()
            + b"\n",
        )
        for worker in workers
    ]


async def run_workers(settings: Settings, *, lends: bool) -> int:
    """Runs the workers until SIGTERM or SIGINT. Returns the exit code."""
    supervisor = Supervisor(programs(settings, lends=lends), settings.drain_seconds + _STOP_SLACK_SECONDS)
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
            "redis_listen": settings.redis_listen and _offset_port(settings.redis_listen, number),
            "redis_advertise": settings.redis_advertise and _offset_port(settings.redis_advertise, number),
            "failure_domain": settings.failure_domain or settings.node_id,
            "max_memory": ByteSize(settings.max_memory // settings.workers),
            "memory_limit": settings.memory_limit and ByteSize(settings.memory_limit // settings.workers),
            "workers": 1,
            "config": None,
        }
    )


def _offset_port(address: str, number: int) -> str:
    host, port = split_address(address)
    return join_address(host, port + number)
