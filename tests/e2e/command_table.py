"""The subcommands of `cacheservice`, by name."""

from typing import Any

import typer

from cacheservice.cli.main import app

COMMANDS: dict[str, Any] = typer.main.get_command(app).commands  # type: ignore[attr-defined]
