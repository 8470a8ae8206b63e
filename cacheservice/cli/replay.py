"""replay: replays an access log against a cluster and a real database (cache-aside)."""

from __future__ import annotations

import asyncio
import secrets
import sqlite3
import sys
import time
from array import array
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
import uvloop

from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.origin import SqliteOrigin, value_of
from cacheservice.cli.output import DEFAULT_TARGET, Json, Target, fail, print_json, print_table, split_targets
from cacheservice.cli.progress import with_progress
from cacheservice.cli.trace import FormatOption, Limit, TraceOption
from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.tools.traces.formats import read_trace
from cacheservice.tools.traces.request import Request

_SCHEME = "sqlite:"
_SHOWN_ERRORS = 5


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

    def failed_with(self, error: CacheServiceError) -> None:
        self.failed += 1
        text = f"{error.reason}: {error.message}"
        if len(self.errors) < _SHOWN_ERRORS and text not in self.errors:
            self.errors.append(text)


@connected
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
                *(_worker(cache, source, requests, first_sizes, report) for _ in range(concurrency))
            )
        seconds = time.perf_counter() - started
    finally:
        await source.close()
    _print(report, source.queries, seconds, as_json)
    if report.failed or report.wrong:
        fail(f"{report.failed:,} requests failed, {report.wrong:,} values were wrong")


async def _worker(
    cache: Client,
    origin: SqliteOrigin,
    requests: Iterator[Request],
    first_sizes: dict[str, int | None],
    report: ReplayReport,
) -> None:
    for request in requests:
        started = time.perf_counter()
        try:
            await _perform(cache, origin, request, first_sizes, report)
        except CacheServiceError as error:
            report.failed_with(error)
        report.latencies.append(time.perf_counter() - started)


async def _perform(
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


def _print(report: ReplayReport, origin_queries: int, seconds: float, as_json: bool) -> None:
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
