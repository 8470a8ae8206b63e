"""serve --workers N: runs several nodes, each in a process of its own, and restarts those that exit."""

from __future__ import annotations

import os
import sys
import time

from pydantic import BaseModel, ByteSize

from cacheservice.address import join_address, split_address
from cacheservice.cli.supervisor import Program, Supervisor
from cacheservice.server.config import Settings
from cacheservice.server.process.stop_signals import ignore_stop_signals, on_stop_signal
from cacheservice.setting_names import ENV_PREFIX

_STOP_SLACK_SECONDS = 15.0
"""Time in addition to drain_seconds that a node may take to leave the cluster and finish its requests."""


class WorkerConfig(BaseModel):
    """What a worker gets from its parent."""

    settings: Settings
    siblings: tuple[str, ...]
    """Addresses of all workers of this parent."""
    parent_started_us: int
    """Microseconds since 1970."""


def settings_of_workers(settings: Settings) -> list[Settings]:
    """Returns the settings of each worker."""
    return [_settings_of(settings, number) for number in range(settings.workers)]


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


def _settings_of(settings: Settings, number: int) -> Settings:
    return settings.model_copy(
        update={
            "node_id": f"{settings.node_id}-w{number}",
            "listen": _following(settings.listen, number),
            "advertise": settings.advertise and _following(settings.advertise, number),
            "health_listen": settings.health_listen and _following(settings.health_listen, number),
            "http_listen": settings.http_listen and _following(settings.http_listen, number),
            "failure_domain": settings.failure_domain or settings.node_id,
            "max_memory": ByteSize(settings.max_memory // settings.workers),
            "workers": 1,
            "config": None,
        }
    )


def _following(address: str, number: int) -> str:
    host, port = split_address(address)
    return join_address(host, port + number)
