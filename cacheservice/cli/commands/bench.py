"""bench: generates load on a running cluster, and measures throughput and latency."""

import importlib.util
import math
import sys
from collections.abc import Iterator
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, Literal, NoReturn

import typer
from rich.console import Console
from rich.progress import BarColumn, TextColumn
from rich.progress import Progress as Bar

from cacheservice.cli.commands.access_logs import FormatOption
from cacheservice.cli.connecting import current_tls, fetch_topology, with_tls_flags
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    Ttl,
    duration_option,
    fail,
    pluralize,
    print_json,
    run,
    split_targets,
)
from cacheservice.cli.terminal.tables import print_table
from cacheservice.client.client import MAX_TIMEOUT_SECONDS
from cacheservice.limits import MAX_BATCH, MAX_KEY_BYTES
from cacheservice.tools.loadgen.histogram import PERCENTILES, Histogram
from cacheservice.tools.loadgen.plan import GET, MAX_VALUE_BYTES, Plan, Trace, entry_count
from cacheservice.tools.loadgen.processes import LoadProgress, ProcessEnded, generate
from cacheservice.tools.loadgen.report import Report
from cacheservice.tools.traces.formats import read_trace

_CALLERS, _OPEN_CALLERS = 100, 1_000
_KEYS = 100_000
_ALPHA = 0.99
_MAX_SECONDS = 86_400
_NUMBER_CHARACTERS = 20
"""Space for the number that follows the prefix in each key, in bytes."""

_CPU_SATURATED = 0.9
"""CPU utilisation, of one core or of all, from which the CPU counts as the bottleneck."""
_BEHIND_SECONDS = 0.05
"""Longest acceptable delay of an open loop's last operations. Beyond it, the rate was not reached."""


class Distribution(StrEnum):
    uniform = "uniform"
    zipf = "zipf"


class RoutingOption(StrEnum):
    direct = "direct"
    proxy = "proxy"


@with_tls_flags
def bench(
    target: Target = DEFAULT_TARGET,
    callers: Annotated[
        int | None,
        typer.Option(
            "--callers",
            min=1,
            max=100_000,
            help=f"Maximum operations in flight. [default: {_CALLERS}, or {_OPEN_CALLERS:,} with --rate]",
        ),
    ] = None,
    rate: Annotated[
        float | None,
        typer.Option(
            "--rate",
            min=0.1,
            max=10_000_000,
            help="Operations per second, started on time even if the cluster is slow (open loop); latency "
            "counts from the scheduled time. By default, each caller waits for its previous operation.",
        ),
    ] = None,
    seconds: Annotated[
        float, duration_option("--seconds", "Duration of the measurement.", 0.1, _MAX_SECONDS)
    ] = 10,
    warm_up: Annotated[
        float,
        duration_option("--warm-up", "Duration of the load before the measurement.", 0, _MAX_SECONDS),
    ] = 1,
    processes: Annotated[
        int, typer.Option("--processes", min=1, max=64, help="Client processes that share the load.")
    ] = 1,
    keys: Annotated[
        int | None,
        typer.Option("--keys", min=1, max=1_000_000_000, help=f"Number of keys. [default: {_KEYS:,}]"),
    ] = None,
    distribution: Annotated[
        Distribution | None,
        typer.Option("--distribution", help="Distribution of the keys. [default: uniform]"),
    ] = None,
    zipf_alpha: Annotated[
        float | None,
        typer.Option(
            "--zipf-alpha", min=0.01, max=10, help=f"Exponent of the Zipf distribution. [default: {_ALPHA:g}]"
        ),
    ] = None,
    trace: Annotated[
        Path | None,
        typer.Option(
            "--trace",
            exists=True,
            dir_okay=False,
            readable=True,
            help="Replay this access log in a loop, instead of random keys and operations.",
        ),
    ] = None,
    trace_format: FormatOption = None,
    limit: Annotated[
        int, typer.Option("--limit", min=1, max=10_000_000, help="Number of requests to use from the log.")
    ] = 1_000_000,
    mix: Annotated[
        str | None,
        typer.Option("--mix", help="Ratio GET:SET or GET:SET:DELETE. [default: 100:0]"),
    ] = None,
    batch: Annotated[
        int,
        typer.Option(
            "--batch",
            min=1,
            max=MAX_BATCH,
            help="Keys per operation; above 1, get_many and set_many are used.",
        ),
    ] = 1,
    size: Annotated[
        str, typer.Option("--size", help="Size of the values in bytes, or a range MIN-MAX.")
    ] = "100",
    ttl: Ttl = 3_600,
    get_or_load: Annotated[
        bool,
        typer.Option("--get-or-load", help="Use get_or_load instead of get, so that misses are written."),
    ] = False,
    fill: Annotated[bool, typer.Option("--fill/--no-fill", help="Write all keys first.")] = True,
    prefix: Annotated[str, typer.Option("--prefix", help="Prefix of all keys.")] = "bench:",
    seed: Annotated[int, typer.Option("--seed", help="Seed of the random numbers.")] = 1,
    routing: Annotated[
        RoutingOption, typer.Option("--routing", help="Call the owners of the keys, or only the targets.")
    ] = RoutingOption.direct,
    timeout: Annotated[
        float,
        duration_option("--timeout", "Timeout of an operation, such as 500ms.", 0.001, MAX_TIMEOUT_SECONDS),
    ] = 1,
    plot: Annotated[
        Path | None,
        typer.Option("--plot", dir_okay=False, help="Plot latencies and throughput to this PNG file."),
    ] = None,
    json: Json = False,
) -> None:
    """Generate load on a cluster and measure it, for --seconds or until Ctrl-C.

    It writes its own entries, whose keys begin with --prefix. The exit code is 1 if no operation succeeded.
    """
    if trace is not None:
        _reject_combination("--trace", keys=keys, distribution=distribution, zipf_alpha=zipf_alpha, mix=mix)
        if batch > 1:
            _reject_option("--batch", "must be 1 with --trace, which replays single keys")
    if zipf_alpha is not None and distribution is not Distribution.zipf:
        _reject_option("--zipf-alpha", "requires --distribution zipf")
    if rate is not None and not math.isfinite(rate):
        _reject_option("--rate", f"{rate} is not a finite number")
    if processes > (callers := callers or (_CALLERS if rate is None else _OPEN_CALLERS)):
        _reject_option("--processes", f"{processes} processes need as many callers, not {callers}")
    _check_prefix(prefix)
    if plot is not None:
        _check_plot(plot)
    plan = Plan(
        targets=tuple(split_targets(target)),
        callers=callers,
        rate=rate,
        seconds=seconds,
        warm_up=warm_up,
        processes=processes,
        keys=keys or _KEYS,
        alpha=(zipf_alpha or _ALPHA) if distribution is Distribution.zipf else None,
        trace=None if trace is None else _load_trace(trace, limit, trace_format),
        mix=_parse_mix(mix or "100:0"),
        batch=batch,
        sizes=_parse_sizes(size),
        ttl=ttl,
        get_or_load=get_or_load,
        fill=fill,
        seed=seed,
        prefix=prefix,
        routing=_routing_of(routing),
        tls=current_tls(),
        timeout=timeout,
    )
    run(fetch_topology(target))
    try:
        with _Display(plan, is_shown=not json) as display:
            progress, report = generate(plan, display.show)
    except ProcessEnded as error:
        fail(str(error))
    except KeyboardInterrupt:
        fail("stopped", code=130)
    _finish(plan, progress, report, plot, json)


def _finish(plan: Plan, progress: LoadProgress, report: Report, plot: Path | None, json: bool) -> None:
    if not report.count:
        if progress.was_stopped:
            fail("stopped before anything was measured", code=130)
        fail("no operation completed during the measurement")
    if json:
        print_json(report_json(plan, progress, report))
    else:
        print_report(plan, report)
        for warning in warnings_of(plan, progress, report):
            print(f"warning: {warning}", file=sys.stderr)
    if plot is not None:
        from cacheservice.tools.loadgen.plot import draw

        draw(report, describe_plan(plan), plot)
    if report.failed.total() == report.count:
        [(reason, _)] = report.errors.most_common(1)
        fail(f"no operation succeeded: {reason}: {report.messages[reason]}")


class _Display:
    """Progress bar on the terminal."""

    def __init__(self, plan: Plan, *, is_shown: bool) -> None:
        console = Console(stderr=True)
        self._plan = plan
        self._bar = Bar(
            TextColumn("{task.description}"),
            BarColumn(),
            TextColumn("{task.fields[detail]}"),
            console=console,
            disable=not (is_shown and console.is_terminal),
            transient=True,
            refresh_per_second=4,
        )
        self._entries = entry_count(plan)
        self._task = self._bar.add_task("fill", total=self._entries, detail="")

    def __enter__(self) -> _Display:
        self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._bar.stop()

    def show(self, progress: LoadProgress, report: Report) -> None:
        if not progress.is_loading:
            self._bar.update(self._task, completed=progress.filled, detail=f"{progress.filled:,} entries")
        elif not report.series:
            self._bar.update(
                self._task, description="warm-up", completed=0, total=self._plan.seconds, detail=""
            )
        else:
            last = report.series[-1]
            detail = f"{last.rate:,.0f} operations/s, p50 {last.p50:.2f} ms, p99 {last.p99:.2f} ms"
            if report.failed:
                detail += f", {report.failed.total():,} failed"
            self._bar.update(self._task, description="bench", completed=last.ended, detail=detail)


def _reject_option(option: str, problem: str) -> NoReturn:
    raise typer.BadParameter(problem, param_hint=option)


def _reject_combination(option: str, **others: object) -> None:
    for name, value in others.items():
        if value is not None:
            _reject_option(f"--{name.replace('_', '-')}", f"cannot be combined with {option}")


def _check_prefix(prefix: str) -> None:
    maximum = MAX_KEY_BYTES - _NUMBER_CHARACTERS
    try:
        length = len(prefix.encode())
    except UnicodeEncodeError:
        _reject_option("--prefix", "must be valid UTF-8")
    if length > maximum:
        _reject_option("--prefix", f"must be at most {maximum} bytes, not {length}")


def _check_plot(path: Path) -> None:
    if path.suffix.lower() != ".png":
        _reject_option("--plot", f"{str(path)!r} does not end with .png")
    if not path.absolute().parent.is_dir():
        _reject_option("--plot", f"there is no folder {str(path.parent)!r}")
    if importlib.util.find_spec("matplotlib") is None:
        fail("--plot needs matplotlib: pip install matplotlib", code=2)


def _load_trace(path: Path, limit: int, trace_format: str | None) -> Trace:
    requests = (request[:4] for request in read_trace(path, limit, trace_format))
    try:
        trace = Trace.of(requests, MAX_VALUE_BYTES)
    except ValueError as error:
        fail(f"--trace: {error}", code=2)
    if not len(trace):
        fail(f"--trace: {path} holds no requests", code=2)
    return trace


def _parse_mix(text: str) -> tuple[float, float, float]:
    try:
        weights = [float(part) for part in text.split(":")]
    except ValueError:
        weights = []
    in_bounds = all(0 <= weight <= 1e9 for weight in weights) and any(weights)
    if not (2 <= len(weights) <= 3 and in_bounds):
        _reject_option(
            "--mix", f"{text!r} is not GET:SET or GET:SET:DELETE, of numbers from 0 to 1e9 that are not all 0"
        )
    gets, sets, deletes = [*weights, 0.0][:3]
    return gets, sets, deletes


def _parse_sizes(text: str) -> tuple[int, int]:
    minimum, dash, maximum = text.partition("-")
    try:
        sizes = int(minimum), int(maximum if dash else minimum)
    except ValueError:
        sizes = 1, 0
    if not 0 <= sizes[0] <= sizes[1] <= MAX_VALUE_BYTES:
        _reject_option("--size", f"{text!r} is not BYTES or MIN-MAX, from 0 to {MAX_VALUE_BYTES}")
    return sizes


def _routing_of(routing: RoutingOption) -> Literal["direct", "proxy"]:
    return "direct" if routing is RoutingOption.direct else "proxy"


def describe_plan(plan: Plan) -> str:
    """Describes the load in one line."""
    loop = "closed loop" if plan.rate is None else f"open loop, {plan.rate:,g} operations/s due"
    who = f"{pluralize(plan.callers, 'caller')} in {pluralize(plan.processes, 'process', 'processes')}"
    return f"{loop}, {who}; {_keys_of(plan)}; {_values_of(plan)}"


def print_report(plan: Plan, report: Report) -> None:
    """Prints the results as text."""
    print(describe_plan(plan))
    print()
    columns = ("operation", "count", "failed", *(f"p{percent:g} ms" for percent in PERCENTILES), "max ms")
    rows = []
    for kind, histogram in sorted(report.histograms.items(), key=lambda item: -item[1].count):
        latencies = [_round_ms(latency) for latency in histogram.at(PERCENTILES).values()]
        rows.append([kind, histogram.count, report.failed[kind], *latencies, _round_ms(histogram.max)])
    print_table(columns, rows)
    print()
    keys = f", {report.rate * plan.batch:,.0f} keys/s" if plan.batch > 1 else ""
    print(f"{report.rate:,.0f} operations/s{keys} in {report.seconds:.2f} s")
    ratio = _hit_ratio(plan, report)
    if ratio is not None:
        print(f"hit ratio {ratio:.2%}")
    if plan.rate is not None:
        delays = _percentiles(report.start_delays)
        late = ", ".join(f"{name} {milliseconds:.3f} ms" for name, milliseconds in delays.items())
        print(f"started late by {late}")
    for reason, count in report.errors.most_common():
        print(f"{pluralize(count, 'operation')} failed with {reason}: {report.messages[reason]}")


def report_json(plan: Plan, progress: LoadProgress, report: Report) -> dict[str, Any]:
    """Returns the results for JSON, with more detail. Latencies are in milliseconds."""
    return {
        "load": describe_plan(plan),
        "was_stopped": progress.was_stopped,
        "seconds": round(report.seconds, 3),
        "operations_per_second": round(report.rate, 1),
        "keys_per_second": round(report.rate * plan.batch, 1),
        "hit_ratio": _hit_ratio(plan, report),
        "operations": {
            kind: {
                "count": histogram.count,
                "failed": report.failed[kind],
                "latency_ms": _percentiles(histogram),
            }
            for kind, histogram in report.histograms.items()
        },
        "start_delay_ms": _percentiles(report.start_delays) if plan.rate is not None else None,
        "not_started": report.not_started,
        "errors": dict(report.errors),
        "messages": report.messages,
        "not_filled": progress.not_filled,
        "process_cpu": round(report.process_share, 3),
        "machine_cpu": None if progress.machine_share is None else round(progress.machine_share, 3),
        "warnings": list(warnings_of(plan, progress, report)),
        "series": [
            {
                "second": round(second.ended, 3),
                "operations_per_second": round(second.rate, 1),
                "p50_ms": second.p50,
                "p99_ms": second.p99,
                "max_ms": second.max,
                "failed": second.failed,
            }
            for second in report.series
        ],
    }


def warnings_of(plan: Plan, progress: LoadProgress, report: Report) -> Iterator[str]:
    """Yields the reasons why the results may be misleading."""
    if progress.was_stopped:
        yield f"stopped after {report.seconds:.1f} of {plan.seconds:g} s"
    if progress.not_filled:
        yield (
            f"{progress.not_filled:,} of {entry_count(plan):,} entries could not be written first: "
            f"{progress.message}"
        )
    if plan.rate is not None and report.not_started > plan.rate * _BEHIND_SECONDS:
        yield (
            f"the rate was not reached: in the end {pluralize(report.not_started, 'operation')} "
            f"({report.not_started / plan.rate:.2f} s of load) were still waiting to start"
        )
    if report.process_share >= _CPU_SATURATED:
        yield (
            "the load generator was the limit, not the cluster: a client process took "
            f"{report.process_share:.0%} of a processor; raise --processes if cores are idle"
        )
    elif progress.machine_share is not None and progress.machine_share >= _CPU_SATURATED:
        yield (
            f"the processors of this machine were busy {progress.machine_share:.0%} of the time: whatever "
            "else runs here, nodes too, had to share them with the load generator"
        )


def _keys_of(plan: Plan) -> str:
    if plan.trace is not None:
        return f"{pluralize(len(plan.trace), 'request')} of a log, {pluralize(entry_count(plan), 'key')}"
    distribution = "uniform" if plan.alpha is None else f"zipf {plan.alpha:g}"
    batch = f", {plan.batch} at a time" if plan.batch > 1 else ""
    return f"{pluralize(plan.keys, 'key')}, {distribution}{batch}"


def _values_of(plan: Plan) -> str:
    minimum, maximum = plan.sizes
    return (
        f"values of {minimum:,} bytes"
        if minimum == maximum
        else f"values of {minimum:,} to {maximum:,} bytes"
    )


def _hit_ratio(plan: Plan, report: Report) -> float | None:
    """Hit ratio of all keys in successful reads."""
    gets = report.histograms.get(GET)
    read = (gets.count - report.failed[GET]) * plan.batch if gets is not None else 0
    return round(1 - report.misses / read, 6) if read else None


def _percentiles(histogram: Histogram) -> dict[str, float]:
    found = histogram.at(PERCENTILES)
    return {f"p{percent:g}": latency for percent, latency in found.items()} | {"max": histogram.max}


def _round_ms(milliseconds: float) -> float:
    return round(milliseconds, 3)
