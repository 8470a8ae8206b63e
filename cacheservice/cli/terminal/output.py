"""Output and error handling of all commands."""

import asyncio
import json
import re
import sys
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final, NoReturn, TypeVar

import typer

from cacheservice.cli.terminal.blocked_output import interruptible_output
from cacheservice.errors import CacheServiceError, Unavailable
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.util.address import split_address, split_list
from cacheservice.util.patterns import prefix_warning
from cacheservice.util.units import A_DURATION, format_duration, parse_duration

DEFAULT_TARGET = "127.0.0.1:7700"

Target = Annotated[
    str,
    typer.Option(
        "--target",
        envvar="CACHESERVICE_TARGET",
        metavar="HOST:PORT",
        help="Address of one node, or of several separated by commas.",
    ),
]
Json = Annotated[bool, typer.Option("--json", help="Print JSON.")]
KeysLimit = Annotated[int, typer.Option("--limit", min=1, max=1_000, help="Maximum number of keys.")]
_OTHER_TARGETS = "If that node is down, name another one, or several separated by commas, with"

T = TypeVar("T")


STOPPED_MESSAGE: Final = "stopped before the end: run it again to continue"


def fail(message: str, code: int = 1) -> NoReturn:
    """Prints the message to stderr and exits."""
    print(f"error: {message}", file=sys.stderr)
    raise typer.Exit(code)


def hint(message: str) -> None:
    """Prints advice to stderr, unless it is empty."""
    if message:
        print(f"hint: {message}", file=sys.stderr)


def checked_prefix(prefix: str) -> str:
    """A callback for --prefix, which warns of a pattern."""
    if warning := prefix_warning(prefix):
        print(f"warning: --prefix: {warning}", file=sys.stderr)
    return prefix


def duration_parser(low: float = 0, high: float = MAX_TTL_SECONDS) -> Callable[[str], float]:
    """Returns a parser for arguments such as 30 or 5m, which gives seconds from `low` to `high`."""

    def duration(text: str) -> float:
        try:
            seconds = parse_duration(str(text))
        except ValueError:
            raise typer.BadParameter(f"must be {A_DURATION}, got {text!r}") from None
        if not low <= seconds <= high:
            raise typer.BadParameter(
                f"must be from {format_duration(low)} to {format_duration(high)}, got {text}"
            )
        return seconds

    return duration


def duration_option(flag: str, meaning: str, low: float = 0, high: float = MAX_TTL_SECONDS) -> Any:
    """Declares a flag that takes a duration from `low` to `high` seconds."""
    return typer.Option(flag, parser=duration_parser(low, high), metavar="DURATION", help=meaning)


Ttl = Annotated[
    float,
    duration_option(
        "--ttl", "Time to live, such as 30 (seconds) or 5m; 0 for the namespace's default, or no expiry."
    ),
]


def run(work: Awaitable[T], flag: str = "--target") -> T:
    """Runs the coroutine. If the cluster returns an error, prints it and exits with code 1.

    `flag` is the option that names the nodes.
    """

    async def awaited() -> T:
        with interruptible_output():
            return await work

    try:
        return asyncio.run(awaited())
    except CacheServiceError as error:
        fail(describe_error(error, flag))


def describe_error(error: CacheServiceError, flag: str = "--target") -> str:
    """Returns the reason and the message, with advice if no node responded."""
    message = f"{error.reason or 'UNKNOWN'}: {error.message}"
    # Errors that the cluster itself reports belong to subclasses of Unavailable.
    return f"{message}\n{_OTHER_TARGETS} {flag}." if type(error) is Unavailable else message


def split_targets(target: str, flag: str = "--target") -> list[str]:
    """Parses comma-separated HOST:PORT addresses. Exits with code 2, naming `flag`, if one is invalid."""
    targets = split_list(target)
    try:
        for part in targets:
            split_address(part)
    except ValueError as error:
        fail(f"{flag}: {error}", code=2)
    return targets or [DEFAULT_TARGET]


def pluralize(count: int, noun: str, plural: str = "") -> str:
    """Formats a number with its noun, in the singular or plural."""
    return f"{count:,} {noun if count == 1 else plural or f'{noun}s'}"


def print_json(value: Any, *, indent: int | None = 2) -> None:
    print(json_text(value, indent, is_terminal=sys.stdout.isatty()), flush=True)


def json_text(value: Any, indent: int | None = None, *, is_terminal: bool) -> str:
    text = json.dumps(value, indent=indent, ensure_ascii=False)
    return escape_controls(text) if is_terminal else text


def escape_controls(text: str) -> str:
    """Escapes what a terminal would execute or hide, except line feeds, as JSON does."""
    return re.sub(r"[^\n -~]", lambda found: printable(found[0]).strip('"'), text)


def printable(text: str) -> str:
    """Returns the text, or its JSON form if it has characters that are not printable.

    Line breaks in keys would break a table, and escape sequences would be executed by the terminal.
    """
    return text if text.isprintable() else json.dumps(text)
