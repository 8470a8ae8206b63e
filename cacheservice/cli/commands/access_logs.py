"""Commands that read access logs: simulate and warm."""

import asyncio
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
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
from pydantic import ByteSize, TypeAdapter
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from cacheservice.cli.commands.simulation import Simulation
from cacheservice.cli.connecting import current_tls, with_tls_flags
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    STOPPED_MESSAGE,
    Json,
    Target,
    Ttl,
    fail,
    pluralize,
    print_json,
    printable,
    run,
    split_targets,
)
from cacheservice.client import Client, Codec, JsonCodec, MsgspecCodec, PickleCodec, Warmed
from cacheservice.errors import LoadFailed
from cacheservice.explain.advice import advise
from cacheservice.explain.namespaces import merge_namespaces
from cacheservice.node.shard.stats.space_saving import SpaceSaving
from cacheservice.store import POLICIES, Store, cost_of_one
from cacheservice.tools.traces.formats import FORMATS, read_trace
from cacheservice.tools.traces.keys import MAX_SIZE
from cacheservice.tools.traces.request import Request
from cacheservice.util.units import normalize_size

TraceOption = Annotated[
    Path, typer.Option("--trace", help="The access log.", exists=True, dir_okay=False, readable=True)
]
Limit = Annotated[int | None, typer.Option("--limit", min=1, help="Stop after this many requests.")]

_CURVE_RATE = 1 / 8
"""Far more keys than a node samples, so that small caches get advice on memory too."""
_MIN_MEMORY_BYTES = 1_024

_SHOWN_ERRORS = 5
_SHOWN_NAMESPACES = 10

_WARM_TIMEOUT_SECONDS = 5.0
_COUNTERS_PER_KEY = 10
"""Space-Saving counters per key to warm. Counts are approximate if the log has more keys than counters."""


def _check_format(name: str | None) -> str | None:
    if name is not None and name not in FORMATS:
        raise typer.BadParameter(f"{name!r} is not one of {', '.join(FORMATS)}")
    return name


FormatOption = Annotated[
    str | None,
    typer.Option(
        "--format",
        callback=_check_format,
        help="Format of the log, detected by default: "
        + "; ".join(f"{each.name} ({each.written_by})" for each in FORMATS.values())
        + ".",
    ),
]


def simulate(
    trace: TraceOption,
    policy: Annotated[str, typer.Option("--policy", help=f"One of {', '.join(POLICIES)}.")] = "lru",
    max_entries: Annotated[
        int | None, typer.Option("--max-entries", min=1, help="Capacity in entries.")
    ] = None,
    max_memory: Annotated[
        str | None, typer.Option("--max-memory", help="Capacity in bytes, for instance 64MiB.")
    ] = None,
    value_size: Annotated[
        int,
        typer.Option(
            "--size", min=0, max=MAX_SIZE, help="Value size in bytes for requests that have none in the log."
        ),
    ] = 0,
    trace_format: FormatOption = None,
    limit: Limit = None,
    json: Json = False,
) -> None:
    """Replay an access log against the store, to choose an eviction policy, a size and times to live.

    Entries expire by the times in the log. If it has none, each request takes 1 ms.
    """
    if policy not in POLICIES:
        raise typer.BadParameter(f"{policy!r} is not one of {', '.join(POLICIES)}", param_hint="--policy")
    if (max_entries is None) == (max_memory is None):
        raise typer.BadParameter("give either --max-entries or --max-memory")
    if max_entries is None:
        store = Store(_parse_memory(max_memory or ""), policy, curve_rate=_CURVE_RATE)
    else:
        store = Store(max_entries, policy, cost=cost_of_one, curve_rate=_CURVE_RATE)
    ignored: Counter[str] = Counter()
    outcome = Simulation(store, value_size)
    try:
        outcome.run(read_trace(trace, limit, trace_format, ignored, follows_ttls=True))
    except ValueError as error:
        fail(str(error))
    if not outcome.requests:
        fail(f"{trace} holds no requests to count")
    stats = outcome.stats()
    namespaces = [each for each in merge_namespaces(stats.namespaces) if each.misses]
    advice = advise([stats], knows_values=False)
    if json:
        print_json(
            {
                "policy": policy,
                "requests": outcome.requests,
                "hits": outcome.hits,
                "miss_ratio": outcome.miss_ratio,
                "evictions": store.stats.evictions,
                "expirations": store.stats.expirations,
                "miss_causes": {each.name: dict(each.causes.most_common()) for each in namespaces},
                "advice": [each._asdict() for each in advice],
                "ignored": dict(ignored.most_common()),
            }
        )
    else:
        ratio = f"miss ratio {outcome.miss_ratio:.2%}"
        print(
            f"{policy}: {pluralize(outcome.requests, 'request')}, {pluralize(outcome.hits, 'hit')}, {ratio}"
        )
        for each in namespaces[:_SHOWN_NAMESPACES]:
            whose = f" of {printable(each.name)}" if each.name else ""
            print(f"{pluralize(each.misses, 'miss', 'misses')}{whose}: {each.describe_misses()}")
        for sentence in advice:
            print(sentence.text)


def _parse_memory(text: str) -> int:
    try:
        size = TypeAdapter(ByteSize).validate_python(normalize_size(text))
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not a size such as 64MiB", param_hint="--max-memory") from None
    if size < _MIN_MEMORY_BYTES:
        raise typer.BadParameter(
            f"{size:,} bytes are too few for an entry; give the unit, as in 64MiB", param_hint="--max-memory"
        )
    return int(size)


class CodecOption(StrEnum):
    json = "json"
    msgspec = "msgspec"
    pickle = "pickle"


_CODECS: dict[CodecOption, Callable[[], Codec[Any]]] = {
    CodecOption.json: JsonCodec,
    CodecOption.msgspec: MsgspecCodec,
    CodecOption.pickle: PickleCodec,
}


@with_tls_flags
def warm(
    source: Annotated[
        Path,
        typer.Option(
            "--from",
            help="An access log, or keys as hotkeys --json, scan, redis-cli, psql, mysql or jq print them.",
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
        float | None, typer.Option("--rate", min=0.01, help="Maximum number of loads per second.")
    ] = None,
    concurrency: Annotated[
        int, typer.Option("--concurrency", min=1, max=1_000, help="Maximum number of loads at a time.")
    ] = 10,
    limit: Annotated[
        int, typer.Option("--limit", min=1, max=10_000_000, help="Maximum number of keys.")
    ] = 10_000,
    ttl: Ttl = 0,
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
    function = _import_loader(loader)
    try:
        keys = _most_read(read_trace(source, None, trace_format, is_key_list=True), limit)
    except ValueError as error:
        fail(str(error))
    if not keys:
        fail(f"{source} holds no reads")

    async def work() -> Warmed:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(concurrency))
        chosen = _CODECS[codec]() if codec else None
        async with Client(targets, timeout=_WARM_TIMEOUT_SECONDS, codec=chosen, tls=current_tls()) as client:
            return await client.warm(
                _with_progress(keys, show=not json),
                partial(_call_loader, function),
                rate=rate,
                concurrency=concurrency,
                ttl=ttl or None,
                on_progress=record_progress,
            )

    latest: Warmed | None = None

    def record_progress(done: Warmed) -> None:
        nonlocal latest
        latest = done

    started_at = time.monotonic()
    try:
        done = run(work())
    except KeyboardInterrupt:
        if latest is not None:
            _print_warmed(latest, time.monotonic() - started_at, json)
        fail(STOPPED_MESSAGE, code=130)
    _print_warmed(done, time.monotonic() - started_at, json)
    if done.failed:
        fail(f"{pluralize(done.failed, 'key')} could not be loaded")


async def _call_loader(function: Callable[[str], Any], key: str) -> Any:
    """Calls the loader; in a thread, unless it is async."""
    found = function(key) if iscoroutinefunction(function) else await asyncio.to_thread(function, key)
    return await found if isawaitable(found) else found


def _import_loader(name: str) -> Callable[[str], Any]:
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


def _most_read(requests: Iterable[Request], limit: int) -> list[str]:
    """Returns the keys with the most reads, the most read first. A list without repeats keeps its order."""
    counts, first = SpaceSaving(_COUNTERS_PER_KEY * limit), dict[str, None]()
    for request in requests:
        if request.op == "get":
            counts.add(request.key)
            if len(first) < limit:
                first[request.key] = None
    repeated = [
        key for key, count in nlargest(limit, counts.certain(), key=lambda item: item[1]) if count > 1
    ]
    return list(dict.fromkeys([*repeated, *first]))[:limit]


def _print_warmed(done: Warmed, seconds: float, as_json: bool) -> None:
    errors = {key: f"{type(error).__name__}: {error}" for key, error in done.errors.items()}
    if as_json:
        print_json({**done._asdict(), "errors": errors, "seconds": round(seconds, 3)})
        return
    print(
        f"loaded {pluralize(done.loaded, 'key')} in {seconds:.1f} s; cached already: {done.cached:,},"
        f" without a value: {done.absent:,}, failed: {done.failed:,}"
    )
    for key, error in list(errors.items())[:_SHOWN_ERRORS]:
        print(f"{printable(key)}: {printable(error)}", file=sys.stderr)
    if wait := _retry_after_seconds(done):
        print(
            "LoadFailed means that the loader was not called: earlier loads failed, or there were too many."
            f" Try again in {wait} s.",
            file=sys.stderr,
        )


def _retry_after_seconds(done: Warmed) -> int:
    """Returns the longest retry delay among the LoadFailed errors, rounded up to seconds."""
    failed = [error for error in done.errors.values() if isinstance(error, LoadFailed)]
    return ceil(max((int(error.metadata.get("retry_after_ms", 0)) for error in failed), default=0) / 1_000)


def _with_progress(keys: Sequence[str], *, show: bool) -> Iterator[str]:
    """Yields the keys, with a progress bar if `show` is set and stderr is a terminal."""
    console = Console(stderr=True)
    total = len(keys)
    step = min(256, total // 100 + 1)
    with Progress(
        TextColumn("warm"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
        console=console,
        disable=not (show and console.is_terminal),
        refresh_per_second=4,
    ) as progress:
        task = progress.add_task("warm", total=total)
        for done, key in enumerate(keys, 1):
            yield key
            if done % step == 0 or done == total:
                progress.update(task, completed=done)
