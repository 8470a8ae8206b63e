"""Options of the commands that read access logs."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from cacheservice.tools.traces.formats import FORMATS


def _checked(name: str | None) -> str | None:
    if name is not None and name not in FORMATS:
        raise typer.BadParameter(f"{name!r} is not one of {', '.join(FORMATS)}")
    return name


TraceOption = Annotated[
    Path, typer.Option("--trace", help="The access log.", exists=True, dir_okay=False, readable=True)
]
FormatOption = Annotated[
    str | None,
    typer.Option(
        "--format",
        callback=_checked,
        help="Who wrote the log, if that cannot be detected: "
        + "; ".join(f"{each.name} ({each.written_by})" for each in FORMATS.values())
        + ".",
    ),
]
Limit = Annotated[int | None, typer.Option("--limit", min=1, help="Stop after this many requests.")]
