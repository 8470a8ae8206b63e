"""demo: reads through the cache from a simulated slow database, to show what the cache saves."""

import os
import secrets
from typing import Annotated

import typer

from cacheservice.cli.connecting import (
    SERVICE_VARIABLE,
    as_service,
    current_tls,
    fetch_topology,
    with_tls_flags,
)
from cacheservice.cli.terminal.output import DEFAULT_TARGET, Target, fail, pluralize, run, split_targets
from cacheservice.tools.loadgen.plan import Plan
from cacheservice.tools.loadgen.processes import LoadProgress, ProcessEnded, generate
from cacheservice.tools.loadgen.report import Report

_ROW = "{:>7}  {:>7}  {:>16}  {:>12}  {:>14}"


@with_tls_flags
def demo(
    target: Target = DEFAULT_TARGET,
    seconds: Annotated[int, typer.Option("--seconds", min=1, max=86_400, help="How long to run.")] = 600,
    forget: Annotated[
        bool,
        typer.Option(
            "--forget",
            help="Forget to invalidate the rows that change. The nodes find the stale entries if the "
            "namespace demo has the setting verify, as with `cacheservice cluster`.",
        ),
    ] = False,
) -> None:
    """Simulate a service with a slow database, to see what the cache saves.

    It writes about 1 MB of entries, whose keys begin with "demo:" and expire after two minutes.
    The exit code is 1 if a read failed.
    """
    plan = Plan(
        targets=tuple(split_targets(target)),
        tls=current_tls(),
        seconds=seconds,
        callers=200,
        rate=200,
        keys=1_000,
        alpha=1.1,
        sizes=(1_000, 1_000),
        ttl=120,
        prefix=f"demo:{secrets.token_hex(2)}:",  # Each run has a database of its own.
        fill=False,
        get_or_load=True,
        load_seconds=0.1,
        updates=0.005,
        invalidates=not forget,
        timeout=5,
    )
    run(fetch_topology(target))
    print(
        f"Reading {plan.rate:g} values a second. A miss queries a simulated database, "
        f"which takes {plan.load_seconds * 1_000:g} ms.\n"
        f"About one row changes each second. Its key, such as {plan.prefix}1, is "
        f"{'not ' if forget else ''}invalidated.\n"
        "Watch the status page. Ctrl-C stops the demo.\n"
    )
    print(_ROW.format("second", "reads", "database queries", "failed reads", "median latency"), flush=True)
    printed = 0

    def print_new_seconds(progress: LoadProgress, report: Report) -> None:
        nonlocal printed
        if progress.was_stopped:
            return
        for second in report.series[printed:]:
            printed += 1
            row = _ROW.format(printed, second.count, second.loads, second.failed, f"{second.p50:.1f} ms")
            print(row, flush=True)

    try:
        with as_service(os.environ.get(SERVICE_VARIABLE) or "demo"):
            _, report = generate(plan, print_new_seconds)
    except ProcessEnded as error:
        fail(str(error))
    except KeyboardInterrupt:
        fail("stopped", code=130)
    queries = pluralize(sum(second.loads for second in report.series), "database query", "database queries")
    print(f"\n{pluralize(report.count, 'read')} needed {queries}; {report.failed.total():,} failed.")
    if report.messages:
        fail("\n".join(f"{reason}: {message}" for reason, message in report.messages.items()))
