"""warm: loads the keys that are read most into the cluster, before users ask for them."""

from __future__ import annotations

import asyncio
import json as jsonlib
import os
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from enum import StrEnum
from functools import partial, reduce
from heapq import nlargest
from importlib import import_module
from inspect import isawaitable, iscoroutinefunction
from math import ceil
from pathlib import Path
from typing import Annotated, Any

import typer

from cacheservice.cli.connecting import chosen_tls, connected
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    counted,
    fail,
    print_json,
    printable,
    run,
    split_targets,
)
from cacheservice.cli.progress import with_progress
from cacheservice.cli.trace import FormatOption
from cacheservice.cli.transfer import STOPPED
from cacheservice.client import Client, Codec, JsonCodec, MsgspecCodec, PickleCodec, Warmed
from cacheservice.errors import LoadFailed
from cacheservice.limits import MAX_TTL_SECONDS
from cacheservice.node.shard.stats.space_saving import SpaceSaving
from cacheservice.tools.traces.formats import read_trace
from cacheservice.tools.traces.request import Request

_TIMEOUT_SECONDS = 5.0
_SHOWN_ERRORS = 5
_MAX_HOT_KEYS_BYTES = 1 << 24
_KEYS_COUNTED = 10
"""So many times as many keys are counted as wanted. With more in the log, the counts are approximate."""


class CodecOption(StrEnum):
    json = "json"
    msgspec = "msgspec"
    pickle = "pickle"


_CODECS: dict[CodecOption, Callable[[], Codec[Any]]] = {
    CodecOption.json: JsonCodec,
    CodecOption.msgspec: MsgspecCodec,
    CodecOption.pickle: PickleCodec,
}


@connected
def warm(
    source: Annotated[
        Path,
        typer.Option(
            "--from",
            help="An access log, or what `cacheservice hotkeys --json` prints.",
            exists=True,
            dir_okay=False,
            readable=True,
        ),
    ],
    loader: Annotated[
        str,
        typer.Option(
            "--loader",
            metavar="MODULE:FUNCTION",
            help="Your function, async or not, that gets a key and returns the value, or None.",
        ),
    ],
    rate: Annotated[
        float | None, typer.Option("--rate", min=0.01, help="Maximum number of loads a second.")
    ] = None,
    concurrency: Annotated[
        int, typer.Option("--concurrency", min=1, max=1_000, help="Maximum number of loads at a time.")
    ] = 10,
    limit: Annotated[
        int, typer.Option("--limit", min=1, max=10_000_000, help="Maximum number of keys.")
    ] = 10_000,
    ttl: Annotated[
        float,
        typer.Option(
            "--ttl",
            min=0,
            max=MAX_TTL_SECONDS,
            help="Time to live in seconds; 0 for the namespace's default.",
        ),
    ] = 0,
    codec: Annotated[
        CodecOption | None,
        typer.Option("--codec", help="Codec of your clients. By default, values are bytes."),
    ] = None,
    trace_format: FormatOption = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Load the keys that are read most, and are not cached yet, with your own loader.

    Run it where the loader's module can be imported. The exit code is 1 if a key could not be loaded.
    """
    targets = split_targets(target)
    function = _imported(loader)
    try:
        keys = _hot_keys(source, limit) or _most_read(read_trace(source, None, trace_format), limit)
    except ValueError as error:
        fail(str(error))
    if not keys:
        fail(f"{source} holds no reads")

    async def work() -> Warmed:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(concurrency))
        chosen = _CODECS[codec]() if codec else None
        async with Client(targets, timeout=_TIMEOUT_SECONDS, codec=chosen, tls=chosen_tls()) as client:
            return await client.warm(
                with_progress(keys, len(keys), "warm", show=not json),
                partial(_called, function),
                rate=rate,
                concurrency=concurrency,
                ttl=ttl,
                on_progress=note,
            )

    latest: Warmed | None = None

    def note(done: Warmed) -> None:
        nonlocal latest
        latest = done

    began = time.monotonic()
    try:
        done = run(work())
    except KeyboardInterrupt:
        if latest is not None:
            _print(latest, time.monotonic() - began, json)
        fail(STOPPED, code=130)
    _print(done, time.monotonic() - began, json)
    if done.failed:
        fail(f"{counted(done.failed, 'key')} could not be loaded")


async def _called(function: Callable[[str], Any], key: str) -> Any:
    """Calls the loader; in a thread, unless it is async."""
    found = function(key) if iscoroutinefunction(function) else await asyncio.to_thread(function, key)
    return await found if isawaitable(found) else found


def _imported(name: str) -> Callable[[str], Any]:
    """Returns the function MODULE:FUNCTION. Its module may be in the current folder.

    Exits with code 2 if there is none.
    """
    module, _, path = name.partition(":")
    if not path:
        fail(f"--loader {name} is not MODULE:FUNCTION, as in service:load_user", code=2)
    sys.path.insert(0, os.getcwd())
    try:
        function = reduce(getattr, path.split("."), import_module(module))
    except Exception as error:
        fail(f"--loader {name}: {type(error).__name__}: {error}", code=2)
    if not callable(function):
        fail(f"--loader {name} is not a function", code=2)
    return function


def _hot_keys(path: Path, limit: int) -> list[str]:
    """Returns the keys in the output of `hotkeys --json`; none if the file is something else."""
    if not path.is_file():
        return []  # A log that comes through a pipe can only be read once.
    with path.open("rb") as file:
        text = file.read(_MAX_HOT_KEYS_BYTES)
    try:
        return [hot["key"] for hot in jsonlib.loads(text)["keys"]][:limit]
    except (KeyError, TypeError, ValueError):
        return []


def _most_read(requests: Iterable[Request], limit: int) -> list[str]:
    """Returns the keys with the most reads, the most read first."""
    counts = SpaceSaving(_KEYS_COUNTED * limit)
    for request in requests:
        if request.op == "get":
            counts.add(request.key)
    return [key for key, _ in nlargest(limit, counts.certain(), key=lambda item: item[1])]


def _print(done: Warmed, seconds: float, as_json: bool) -> None:
    errors = {key: f"{type(error).__name__}: {error}" for key, error in done.errors.items()}
    if as_json:
        print_json({**done._asdict(), "errors": errors, "seconds": round(seconds, 3)})
        return
    print(
        f"loaded {counted(done.loaded, 'key')} in {seconds:.1f} s; cached already: {done.cached:,},"
        f" without a value: {done.absent:,}, failed: {done.failed:,}"
    )
    for key, error in list(errors.items())[:_SHOWN_ERRORS]:
        print(f"{printable(key)}: {printable(error)}", file=sys.stderr)
    if wait := _wait(done):
        print(
            "LoadFailed means that the loader was not called: earlier loads failed, or there were too many."
            f" Try again in {wait} s.",
            file=sys.stderr,
        )


def _wait(done: Warmed) -> int:
    """Returns the number of seconds until all keys may be loaded whose earlier loads failed."""
    failed = [error for error in done.errors.values() if isinstance(error, LoadFailed)]
    return ceil(max((int(error.metadata.get("retry_after_ms", 0)) for error in failed), default=0) / 1_000)
