"""What the commands have in common that bring entries into a cluster: resumption, progress, and stopping."""

from __future__ import annotations

import asyncio
import signal
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final, Protocol

import typer
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn

from cacheservice.cli.early_signals import exit_on_signals
from cacheservice.cli.output import counted, fail
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.resume_file import ResumeFile
from cacheservice.tools.importers.source import Position
from cacheservice.tools.importers.tally import KeyTally

ENTRY_RATE: Final = typer.Option("--rate", min=1, help="Maximum number of entries a second.")
MatchOption = Annotated[
    list[str] | None,
    typer.Option(
        "--match", help="Import only keys like this, as 'session:*'. If given several times, any counts."
    ),
]
MapOption = Annotated[
    list[str] | None,
    typer.Option(
        "--map",
        help="Rename keys, as 'session:*=sess:*'. If given several times, the first that matches counts.",
    ),
]
ResumeOption = Annotated[
    Path | None,
    typer.Option("--resume", help="Go on from the position in this file, and keep it up to date."),
]

STOPPED: Final = "stopped before the end: run it again to go on"

_SAVE_SECONDS: Final = 1.0
"""How often the position is written to the file of --resume."""


class EntryTransfer(Protocol):
    """An Importer, or a Copier."""

    @property
    def position(self) -> Position | None: ...

    @property
    def tally(self) -> KeyTally: ...

    def stop(self) -> None: ...

    def run(self, on_progress: Callable[[], None]) -> Coroutine[Any, Any, None]: ...


def key_rules(match: Sequence[str] | None, rename: Sequence[str] | None) -> KeyRules:
    """Returns the rules of --match and --map."""
    try:
        return KeyRules(match or (), rename or ())
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="--match or --map") from None


def unread_databases(counts: Mapping[int, int]) -> str:
    """Returns the sentence about databases that were not read, given their numbers of keys."""
    listed = ", ".join(
        f"{counted(count, 'key')} in database {number}" for number, count in sorted(counts.items())
    )
    return f"other databases were not read ({listed})"


def begun(file: ResumeFile | None) -> tuple[Position | None, KeyTally]:
    """Returns where to begin, and what was done before. Exits with code 2 if the file cannot be used."""
    if file is None:
        return None, KeyTally()
    try:
        position, tally = file.read() or (None, KeyTally())
        file.write(position, tally)
    except OSError as error:
        fail(f"--resume: {error.strerror}", code=2)
    except ValueError as error:
        fail(f"--resume: {error}", code=2)
    return position, tally


def stop_on_signals(stop: Callable[[], None]) -> None:
    """Calls `stop` on Ctrl-C and SIGTERM. The second one ends the process."""
    loop = asyncio.get_running_loop()

    def handle(number: int) -> None:
        stop()
        loop.remove_signal_handler(number)
        if number == signal.SIGTERM:
            exit_on_signals()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, handle, number)


async def run_transfer(
    name: str, transfer: EntryTransfer, file: ResumeFile | None, done: Callable[[], float], *, show: bool
) -> None:
    """Runs it with a progress bar on terminals, and keeps the file up to date. `done` is from 0 to 1.

    Ctrl-C and SIGTERM end it after what is in flight; the second one ends it at once.
    """
    stop_on_signals(transfer.stop)
    console = Console(stderr=True)
    saved = time.monotonic()
    with Progress(
        TextColumn(name),
        BarColumn(),
        TaskProgressColumn(),
        TextColumn("{task.fields[entries]:,} entries"),
        TimeRemainingColumn(),
        console=console,
        disable=not (show and console.is_terminal),
        refresh_per_second=4,
    ) as progress:
        task = progress.add_task(name, total=1.0, entries=0)

        def tell() -> None:
            nonlocal saved
            progress.update(task, completed=done(), entries=transfer.tally.imported)
            if file is not None and time.monotonic() - saved >= _SAVE_SECONDS:
                file.write(transfer.position, transfer.tally)
                saved = time.monotonic()

        try:
            await transfer.run(tell)
        finally:
            if file is not None:
                file.write(transfer.position, transfer.tally)
