"""mirror: keeps the entries of the cluster as they are in a running Redis or Valkey."""

from __future__ import annotations

import asyncio
import json as jsonlib
import os
import time
from contextlib import AbstractContextManager, nullcontext
from dataclasses import asdict
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from rich.console import Console
from rich.status import Status

from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.import_entries import TIMEOUT_SECONDS, print_tally
from cacheservice.cli.members import topology_of
from cacheservice.cli.output import DEFAULT_TARGET, Json, Target, counted, fail, run, split_targets
from cacheservice.cli.transfer import (
    ENTRY_RATE,
    MapOption,
    MatchOption,
    key_rules,
    stop_on_signals,
    unread_databases,
)
from cacheservice.tools.importers.addresses import redis_address
from cacheservice.tools.importers.source import SourceFailed

if TYPE_CHECKING:
    from cacheservice.tools.importers.mirror import Mirror

_SHOWN_SECONDS = 0.25
"""How often the line on a terminal changes."""


@connected
def mirror(
    source: Annotated[
        str, typer.Argument(help="redis://HOST:PORT/DATABASE (also for Valkey; rediss:// with TLS).")
    ],
    match: MatchOption = None,
    rename: MapOption = None,
    rate: Annotated[int | None, ENTRY_RATE] = None,
    interval: Annotated[
        float, typer.Option("--interval", min=0.1, max=3_600, help="Seconds between two reports.")
    ] = 10.0,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Import the entries of Redis or Valkey, and follow their changes until Ctrl-C.

    What changes there replaces what the cluster has. The exit code is 1 if the cluster lacks something at the
    end, or if that is not known.
    """
    rules = key_rules(match, rename)
    try:
        name, database = redis_address(source)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="SOURCE") from None
    run(topology_of(target))  # Nothing is opened if no node answers.
    began = time.monotonic()

    async def work() -> Mirror:
        from cacheservice.tools.importers.mirror import Mirror

        async with open_client(split_targets(target), timeout=TIMEOUT_SECONDS) as client:
            password = os.environ.get("REDISCLI_AUTH")
            made = Mirror(source, client, rules, password=password, rate=rate, tell=lambda what: tell(what))
            tell = partial(_print, made, json)
            stop_on_signals(made.stop)
            running = asyncio.create_task(made.run())
            with _status(json) as status:
                pause = interval if status is None else _SHOWN_SECONDS
                while not (await asyncio.wait([running], timeout=pause))[0]:
                    if status is None:
                        tell("")
                    else:
                        status.update(_line(made))
            await running
            if json:
                tell("")
            return made

    try:
        done = run(work())
    except SourceFailed as error:
        fail(f"{name}: {error}")
    except ModuleNotFoundError as error:
        fail(f"{error.name} is missing: pip install 'cacheservice[import]'", code=2)
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="SOURCE") from None
    tally = done.tally
    if not json:
        print_tally(tally, done.other_databases, time.monotonic() - began, as_json=False)
    problems: list[str] = []
    if not done.is_complete:
        reason = f": {done.problem}" if done.problem else ""
        problems.append(f"stopped before the cluster had everything{reason}")
    elif tally.lacking:
        problems.append(f"{counted(tally.lacking, 'key')} could not be copied")
    if done.other_databases and database is None:
        problems.append(f"{unread_databases(done.other_databases)}: name the one to follow, as in {name}/0")
    if problems:
        fail("\nerror: ".join(problems))


def _status(as_json: bool) -> AbstractContextManager[Status | None]:
    """Shows a line that changes, if the output is a terminal."""
    console = Console()
    return console.status("") if console.is_terminal and not as_json else nullcontext()


def _print(mirror: Mirror, as_json: bool, event: str) -> None:
    """Prints what has happened, or how far the mirror is if `event` is empty."""
    time = datetime.now().astimezone()
    if not as_json:
        print(time.strftime("%H:%M:%S.%f")[:-3], event or _line(mirror), flush=True)
        return
    tally, lag = mirror.tally, mirror.lag_seconds
    report = {
        "time": time.isoformat(),
        "state": mirror.state,
        "problem": mirror.problem and str(mirror.problem),
        "lag_seconds": None if lag is None else round(lag, 3),
        "written": tally.imported,
        "removed": tally.gone,
        "left_out": {reason: asdict(named) for reason, named in tally.left_out.items()},
        "other_databases": mirror.other_databases,
    }
    print(jsonlib.dumps({**report, "event": event} if event else report, ensure_ascii=False), flush=True)


def _line(mirror: Mirror) -> str:
    tally, lag = mirror.tally, mirror.lag_seconds
    parts = [mirror.state if mirror.state != "importing" else f"importing {mirror.imported_share():.0%}"]
    if lag is not None:
        parts.append(f"{lag:.1f} s behind")
    parts += [f"{tally.imported:,} written", f"{tally.gone:,} removed"]
    parts += [f"{named.count:,} left out ({reason})" for reason, named in tally.left_out.items()]
    if mirror.other_databases:
        parts.append(unread_databases(mirror.other_databases))
    return ", ".join(parts) + (f": {mirror.problem}" if mirror.problem else "")
