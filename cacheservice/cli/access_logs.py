"""Commands that read access logs: simulate, replay and warm."""

from __future__ import annotations

import asyncio
import functools
import json as jsonlib
import os
import secrets
import sqlite3
import sys
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial, reduce
from hashlib import blake2b
from heapq import nlargest
from importlib import import_module
from inspect import isawaitable, iscoroutinefunction
from math import ceil
from pathlib import Path
from typing import Annotated, Any, ParamSpec, TypeVar

import typer
import uvloop
from pydantic import ByteSize, TypeAdapter
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from cacheservice.cli.connecting import current_tls, open_client, with_tls_flags
from cacheservice.cli.output import (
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
from cacheservice.cli.simulation import Simulation
from cacheservice.cli.tables import print_table
from cacheservice.client import Client, Codec, JsonCodec, MsgspecCodec, PickleCodec, Warmed
from cacheservice.errors import CacheServiceError, LoadFailed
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

_SCHEME = "sqlite:"
_SHOWN_ERRORS = 5
_SHOWN_NAMESPACES = 10

TABLE = "cacheservice_replay"
DEFAULT_VALUE_BYTES = 100
_INSERT = f"INSERT OR REPLACE INTO {TABLE} VALUES (?, ?)"

T = TypeVar("T")
Arguments = ParamSpec("Arguments")

_WARM_TIMEOUT_SECONDS = 5.0
_MAX_HOT_KEYS_BYTES = 1 << 24
_COUNTERS_PER_KEY = 10
"""Space-Saving counters per key to warm. Counts are approximate if the log has more keys than counters."""

Item = TypeVar("Item")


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


@dataclass(slots=True)
class ReplayReport:
    """Results of a replay. Latencies are in seconds, and include the load and the write after a miss."""

    gets: int = 0
    hits: int = 0
    writes: int = 0
    failed: int = 0
    wrong: int = 0
    errors: list[str] = field(default_factory=list)
    latencies: array[float] = field(default_factory=lambda: array("d"))

    def record_error(self, error: CacheServiceError) -> None:
        self.failed += 1
        text = f"{error.reason}: {error.message}"
        if len(self.errors) < _SHOWN_ERRORS and text not in self.errors:
            self.errors.append(text)


@with_tls_flags
def replay(
    trace: TraceOption,
    origin: Annotated[
        str,
        typer.Option(
            "--origin",
            help="The database, as sqlite:PATH. Its table cacheservice_replay is recreated.",
        ),
    ],
    target: Target = DEFAULT_TARGET,
    concurrency: Annotated[
        int, typer.Option("--concurrency", min=1, max=10_000, help="Maximum number of requests in flight.")
    ] = 64,
    trace_format: FormatOption = None,
    limit: Limit = None,
    json: Json = False,
) -> None:
    """Replay an access log cache-aside: get each key, and on a miss load it from the database and set it.

    Each run uses new keys, so that the cache starts cold. The exit code is 1 if a request failed or a value
    was wrong.
    """
    if not origin.startswith(_SCHEME) or origin == _SCHEME:
        raise typer.BadParameter(f"{origin!r} is not sqlite:PATH", param_hint="--origin")
    database = Path(origin.removeprefix(_SCHEME))
    log = partial(read_trace, trace, limit, trace_format)
    try:
        uvloop.run(_replay(split_targets(target), log, database, concurrency, json))
    except ValueError as error:
        fail(str(error))
    except sqlite3.Error as error:
        fail(f"{origin}: {error}")


async def _replay(
    targets: list[str], log: Callable[[], Iterator[Request]], database: Path, concurrency: int, as_json: bool
) -> None:
    run = f"replay-{secrets.token_hex(4)}"
    first_sizes: dict[str, int | None] = {}
    total = 0
    for request in log():
        key = f"{run}:{request.key}"
        if first_sizes.get(key) is None:
            first_sizes[key] = request.size
        total += 1
    if not total:
        raise ValueError("the log holds no requests")
    source = SqliteOrigin(database)
    try:
        await source.fill(first_sizes.items())
        report = ReplayReport()
        started = time.perf_counter()
        async with open_client(targets) as cache:
            own = (request._replace(key=f"{run}:{request.key}") for request in log())
            requests = with_progress(own, total, "replay", show=not as_json)
            await asyncio.gather(
                *(_replay_requests(cache, source, requests, first_sizes, report) for _ in range(concurrency))
            )
        seconds = time.perf_counter() - started
    finally:
        await source.close()
    _print_replay(report, source.queries, seconds, as_json)
    if report.failed or report.wrong:
        fail(f"{report.failed:,} requests failed, {report.wrong:,} values were wrong")


async def _replay_requests(
    cache: Client,
    origin: SqliteOrigin,
    requests: Iterator[Request],
    first_sizes: dict[str, int | None],
    report: ReplayReport,
) -> None:
    for request in requests:
        started = time.perf_counter()
        try:
            await _replay_request(cache, origin, request, first_sizes, report)
        except CacheServiceError as error:
            report.record_error(error)
        report.latencies.append(time.perf_counter() - started)


async def _replay_request(
    cache: Client,
    origin: SqliteOrigin,
    request: Request,
    first_sizes: dict[str, int | None],
    report: ReplayReport,
) -> None:
    key, ttl = request.key, request.ttl
    expected = value_of(key, first_sizes[key])
    match request.op:
        case "set":
            report.writes += 1
            await origin.store(key, expected)
            await cache.set(key, expected, ttl)
        case "delete":
            report.writes += 1
            await origin.remove(key)
            await cache.delete(key)
        case _:
            report.gets += 1
            value = await cache.get(key)
            if value is not None:
                report.hits += 1
                report.wrong += value != expected
                return
            value = await origin.load(key)
            if value is not None:
                await cache.set(key, value, ttl)


def _print_replay(report: ReplayReport, origin_queries: int, seconds: float, as_json: bool) -> None:
    latencies = sorted(report.latencies)
    requests = len(latencies)
    milliseconds = {
        f"p{percent:g}_ms": round(latencies[min(requests - 1, int(requests * percent / 100))] * 1_000, 3)
        for percent in (50, 99, 99.9)
        if requests
    }
    figures = {
        "requests": requests,
        "gets": report.gets,
        "hits": report.hits,
        "hit_ratio": round(report.hits / report.gets, 6) if report.gets else None,
        "origin_queries": origin_queries,
        "failed": report.failed,
        "wrong_values": report.wrong,
        "seconds": round(seconds, 3),
        "requests_per_second": round(requests / seconds, 1),
        **milliseconds,
    }
    if as_json:
        print_json({**figures, "errors": report.errors})
    else:
        print_table(("", ""), list(figures.items()))
        for error in report.errors:
            print(f"failed: {error}", file=sys.stderr)


def value_of(key: str, size: int | None) -> bytes:
    """Returns the origin's value for a key. It is derived from the key, so that wrong values are detected."""
    length = DEFAULT_VALUE_BYTES if size is None else size
    seed = blake2b(key.encode()).digest()
    return (seed * (length // len(seed) + 1))[:length]


class SqliteOrigin:
    """The origin database of a replay: a SQLite table, queried from one dedicated thread."""

    def __init__(self, path: Path) -> None:
        self.queries = 0
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="origin")
        self._database = self._thread.submit(
            sqlite3.connect, path, isolation_level=None, cached_statements=8
        ).result()

    async def fill(self, rows: Iterable[tuple[str, int | None]]) -> None:
        """Recreates the table, with a row for each (key, size)."""
        await self._run(self._fill, rows)

    async def load(self, key: str) -> bytes | None:
        """Returns the value in the database; None if there is no row."""
        self.queries += 1
        return await self._run(self._load, key)

    async def store(self, key: str, value: bytes) -> None:
        self.queries += 1
        await self._run(self._execute, _INSERT, (key, value))

    async def remove(self, key: str) -> None:
        self.queries += 1
        await self._run(self._execute, f"DELETE FROM {TABLE} WHERE key = ?", (key,))

    async def close(self) -> None:
        await self._run(self._database.close)
        self._thread.shutdown()

    async def _run(
        self,
        function: Callable[Arguments, T],
        *arguments: Arguments.args,
        **named: Arguments.kwargs,
    ) -> T:
        call = functools.partial(function, *arguments, **named)
        return await asyncio.get_running_loop().run_in_executor(self._thread, call)

    def _fill(self, rows: Iterable[tuple[str, int | None]]) -> None:
        database = self._database
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("PRAGMA synchronous = NORMAL")
        database.execute(f"DROP TABLE IF EXISTS {TABLE}")
        database.execute(f"CREATE TABLE {TABLE} (key TEXT PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID")
        database.execute("BEGIN")
        database.executemany(
            _INSERT,
            ((key, value_of(key, size)) for key, size in rows),
        )
        database.execute("COMMIT")

    def _load(self, key: str) -> bytes | None:
        row = self._database.execute(f"SELECT value FROM {TABLE} WHERE key = ?", (key,)).fetchone()
        return None if row is None else row[0]

    def _execute(self, statement: str, arguments: tuple[object, ...]) -> None:
        self._database.execute(statement, arguments)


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
            help="An access log, or the output of `cacheservice hotkeys --json`.",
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
        keys = _hot_keys(source, limit) or _most_read(read_trace(source, None, trace_format), limit)
    except ValueError as error:
        fail(str(error))
    if not keys:
        fail(f"{source} holds no reads")

    async def work() -> Warmed:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(concurrency))
        chosen = _CODECS[codec]() if codec else None
        async with Client(targets, timeout=_WARM_TIMEOUT_SECONDS, codec=chosen, tls=current_tls()) as client:
            return await client.warm(
                with_progress(keys, len(keys), "warm", show=not json),
                partial(_call_loader, function),
                rate=rate,
                concurrency=concurrency,
                ttl=ttl,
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


def _hot_keys(path: Path, limit: int) -> list[str]:
    """Returns the keys in a file from `hotkeys --json`; an empty list for any other file."""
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
    counts = SpaceSaving(_COUNTERS_PER_KEY * limit)
    for request in requests:
        if request.op == "get":
            counts.add(request.key)
    return [key for key, _ in nlargest(limit, counts.certain(), key=lambda item: item[1])]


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


def with_progress(items: Iterable[Item], total: int, command: str, *, show: bool) -> Iterator[Item]:
    """Yields the items, with a progress bar if `show` is set and stderr is a terminal."""
    console = Console(stderr=True)
    step = min(256, total // 100 + 1)
    with Progress(
        TextColumn(command),
        BarColumn(),
        MofNCompleteColumn(),
        TimeRemainingColumn(),
        console=console,
        disable=not (show and console.is_terminal),
        refresh_per_second=4,
    ) as progress:
        task = progress.add_task(command, total=total)
        for done, item in enumerate(items, 1):
            yield item
            if done % step == 0 or done == total:
                progress.update(task, completed=done)
