"""Entry point of the command `cacheservice`."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from cacheservice.address import may_have_password

_CONTEXT = {"help_option_names": ["-h", "--help"], "max_content_width": 110}
_COMMANDS = {
    "serve": "serve.serve",
    "cluster": "cluster.cluster",
    "get": "entries.get",
    "set": "entries.set_",
    "delete": "entries.delete",
    "touch": "entries.touch",
    "incr": "entries.incr",
    "scan": "entries.scan",
    "invalidate": "entries.invalidate",
    "flush": "entries.flush",
    "watch": "entries.watch",
    "members": "admin.members",
    "ring": "admin.ring",
    "stats": "stats.stats",
    "hotkeys": "stats.hotkeys",
    "bigkeys": "stats.bigkeys",
    "top": "stats.top",
    "drain": "admin.drain",
    "forget": "admin.forget",
    "snapshot": "admin.snapshot",
    "backup": "backups.backup",
    "restore": "backups.restore",
    "import": "transfer.import_",
    "mirror": "transfer.mirror",
    "copy": "transfer.copy",
    "warm": "access_logs.warm",
    "simulate": "access_logs.simulate",
    "replay": "access_logs.replay",
    "bench": "bench.bench",
}
"""MODULE.FUNCTION in this package, by command name."""
_WITH_PASSWORDS = ("import", "mirror")
"""The commands whose arguments may contain a password."""
_ARGUMENTS = "cacheservice.arguments"
_UsageError: Any = typer.BadParameter.__base__
"""Click's UsageError, which Typer does not export."""


class Commands(Mapping[str, Any]):
    """The commands by name. Each is imported when it is needed, because all together take half a second."""

    def __init__(self) -> None:
        self._imported: dict[str, Any] = {}

    def __getitem__(self, name: str) -> Any:
        if name not in self._imported:
            module, function = _COMMANDS[name].split(".")
            command_app = typer.Typer(add_completion=False, rich_markup_mode=None, context_settings=_CONTEXT)
            command_app.command(name)(getattr(import_module(f"cacheservice.cli.{module}"), function))
            self._imported[name] = typer.main.get_command(command_app)
        return self._imported[name]

    def __iter__(self) -> Iterator[str]:
        return iter(_COMMANDS)

    def __len__(self) -> int:
        return len(_COMMANDS)


class Group(TyperGroup):
    """The top-level command group, which imports its subcommands lazily."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.commands = Commands()  # type: ignore[assignment]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta[_ARGUMENTS] = list(args)
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Any) -> Any:
        """Runs the subcommand, and removes passwords from the arguments that a usage error quotes."""
        try:
            return super().invoke(ctx)
        except _UsageError as error:
            if ctx.invoked_subcommand in _WITH_PASSWORDS:
                # The shell may have split a password, or it was given as an argument of its own.
                error.message = re.sub(r"(?s)(extra argument\S*) \(.*", r"\1", error.message)
            if ctx.invoked_subcommand in (None, *_WITH_PASSWORDS):
                error.message = _without_passwords(error.message, ctx.meta[_ARGUMENTS])
            raise


def _without_passwords(message: str, arguments: list[str]) -> str:
    values = [re.sub(r"^--[\w-]+=", "", argument) for argument in arguments]
    for value in sorted(filter(may_have_password, values), key=len, reverse=True):
        message = message.replace(repr(value), "'***'").replace(value, "***")
    return message


app = typer.Typer(
    help="A self-hosted gRPC cache cluster.",
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    context_settings=_CONTEXT,
    cls=Group,
)


@app.callback(invoke_without_command=True)
def common(
    context: typer.Context,
    show_version: Annotated[
        bool, typer.Option("--version", help="Print the version.", is_eager=True)
    ] = False,
) -> None:
    if show_version:
        from importlib.metadata import version  # Too slow to import for every command.

        print(version("cacheservice"))
        raise typer.Exit
    if context.invoked_subcommand is None:
        print(context.get_help())
        raise typer.Exit(2)


def main() -> None:
    try:
        app(prog_name="cacheservice")
    except BrokenPipeError:
        # The reader of the output has exited, as in `cacheservice stats | head -3`.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)
