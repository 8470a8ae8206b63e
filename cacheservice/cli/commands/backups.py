"""The commands backup and restore, which save a cluster's entries to a file and load them again."""

import os
import shutil
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from dataclasses import asdict
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Annotated

import typer

from cacheservice.cli.commands.evictions import EvictionCheck, Verdict
from cacheservice.cli.commands.transfer import RATE_OPTION, run_transfer, warn
from cacheservice.cli.connecting import open_client, with_tls_flags
from cacheservice.cli.terminal.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    checked_prefix,
    fail,
    pluralize,
    print_json,
    printable,
    run,
    split_targets,
)
from cacheservice.client.cluster.placement import is_among
from cacheservice.clock import SystemClock
from cacheservice.tools.backups import (
    Backup,
    BackupReader,
    IncompleteBackup,
    Restore,
    UnusableBackup,
    created,
)
from cacheservice.tools.importers.arrivals import Arrivals

_TIMEOUT_SECONDS = 30.0
_PIPE = "-"

PrefixOption = Annotated[
    str, typer.Option("--prefix", callback=checked_prefix, help="Only keys with this prefix.")
]


@with_tls_flags
def backup(
    file: Annotated[str, typer.Argument(help="The file to write, or - for standard output.")],
    target: Target = DEFAULT_TARGET,
    prefix: PrefixOption = "",
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace the file if it exists, once the new one is complete.")
    ] = False,
    rate: Annotated[int | None, RATE_OPTION] = None,
    json: Json = False,
) -> None:
    """Write all entries with their kinds, times to live and tags to a file, while the cluster is in use.

    If entries may be missing, no file is left, and the exit code is 1.
    """
    targets = split_targets(target)
    destination = _destination(file, overwrite=overwrite, as_json=json)

    async def work(opened: IO[bytes]) -> Backup:
        async with open_client(targets, timeout=_TIMEOUT_SECONDS) as client:
            transfer = Backup(client, opened, SystemClock(), prefix, rate)
            await run_transfer("backup", transfer, None, lambda: 0.0, show=False)
            return transfer

    started_at = time.monotonic()
    try:
        with destination as opened:
            done = run(work(opened))
    except IncompleteBackup as error:
        fail(f"no backup was made, because entries may be missing: {error}. Run it again.")
    except OSError as error:
        fail(f"no backup was made: cannot write {file}: {error.strerror or error}")
    seconds, entries = time.monotonic() - started_at, done.tally.imported
    if json:
        print_json({"entries": entries, "bytes": done.size, "path": file, "seconds": round(seconds, 3)})
    else:
        summary = f"wrote {_entries(entries)} to {file}, {done.size:,} bytes in {seconds:.1f} s"
        print(summary, file=sys.stderr if file == _PIPE else sys.stdout)


@with_tls_flags
def restore(
    file: Annotated[str, typer.Argument(help="A file of `cacheservice backup`, or - for standard input.")],
    target: Target = DEFAULT_TARGET,
    prefix: PrefixOption = "",
    overwrite: Annotated[
        bool, typer.Option("--overwrite", help="Replace entries that the cluster has, even newer ones.")
    ] = False,
    check: Annotated[bool, typer.Option("--check", help="Only verify the file; needs no cluster.")] = False,
    rate: Annotated[int | None, RATE_OPTION] = None,
    json: Json = False,
) -> None:
    """Write the entries of a backup into a cluster of any size. Existing entries are kept.

    The whole file is verified before the first write. The exit code is 1 if entries were refused, or if
    restored entries of a journaled, strict or noeviction namespace were evicted.
    """
    targets = split_targets(target)

    async def work(reader: BackupReader, arrivals: Arrivals) -> tuple[Restore, Counter[str] | None, Verdict]:
        async with open_client(targets, timeout=_TIMEOUT_SECONDS) as client:
            retained = (await client.nodes.topology()).retained_keys
            evictions = await EvictionCheck.begin(client, arrivals)
            transfer = Restore(
                client,
                reader,
                SystemClock(),
                prefix,
                overwrite=overwrite,
                rate=rate,
                namespaces=retained.exceptions,
                arrivals=arrivals,
            )
            await run_transfer(
                "restore", transfer, None, lambda: transfer.tally.total / reader.entries, show=not json
            )
            verdict = await evictions.end(partial(is_among, keys=retained), lambda: not transfer.is_complete)
            return transfer, evictions.by_namespace, verdict

    started_at = time.monotonic()
    try:
        with _source(file) as opened, closing(Arrivals()) as arrivals:
            reader = BackupReader(opened)
            if check:
                _print_contents(file, reader, json)
                return
            done, evicted, verdict = run(work(reader, arrivals))
    except UnusableBackup as error:
        fail(f"{file} cannot be restored: {error}")
    except OSError as error:
        fail(f"cannot read {file}: {error.strerror or error}")
    _print_restored(done, evicted, time.monotonic() - started_at, json)
    warn(verdict.warnings)
    if not done.is_complete:
        fail("stopped before the end: run it again")
    if done.tally.left_out_count:
        fail(f"{_entries(done.tally.left_out_count)} could not be restored")
    if verdict.problems:
        fail("\nerror: ".join(verdict.problems))


def _destination(file: str, *, overwrite: bool, as_json: bool) -> AbstractContextManager[IO[bytes]]:
    """Returns a context manager that opens the backup's output. Exits with code 2 for an unusable path."""
    if file == _PIPE:
        if as_json or sys.stdout.isatty():
            fail("with -, standard output must be a file or a pipe, and --json cannot be used", code=2)
        return nullcontext(sys.stdout.buffer)
    if os.path.lexists(file) and not overwrite:
        fail(f"{file} exists: choose another name, or replace it with --overwrite", code=2)
    path = Path(os.path.realpath(file))
    if os.path.lexists(path) and not os.path.isfile(path):
        fail(f"{file} is not a regular file; - stands for standard output", code=2)
    return created(path, overwrite=overwrite)


@contextmanager
def _source(file: str) -> Iterator[IO[bytes]]:
    """Opens the file. A pipe is copied to a temporary file, because a backup is read twice."""
    with ExitStack() as stack:
        opened = sys.stdin.buffer if file == _PIPE else stack.enter_context(open(file, "rb"))
        if opened.seekable():
            yield opened
        else:
            copy = stack.enter_context(TemporaryFile())
            shutil.copyfileobj(opened, copy)
            yield copy


def _print_contents(file: str, reader: BackupReader, as_json: bool) -> None:
    header = reader.header
    began = datetime.fromtimestamp(header.began_ms // 1_000, UTC).isoformat()
    if as_json:
        print_json(
            {
                "entries": reader.entries,
                "cluster_id": header.cluster_id,
                "prefix": header.prefix,
                "began": began,
            }
        )
    else:
        only = f" that begin with {printable(header.prefix)}" if header.prefix else ""
        cluster = printable(header.cluster_id)
        print(f"{file} is complete: {_entries(reader.entries)}{only} of the cluster {cluster}, from {began}")


def _print_restored(done: Restore, evicted: Counter[str] | None, seconds: float, as_json: bool) -> None:
    tally, restored = done.tally, done.restored.counts
    namespaces = {
        name: {"restored": restored.get(name, 0), "evicted": None if evicted is None else evicted[name]}
        for name in sorted({*restored, *(evicted or ())})
    }
    if as_json:
        print_json(
            {
                "restored": tally.imported,
                "kept": tally.kept,
                "expired": tally.gone,
                "not_selected": tally.not_selected,
                "missing": {reason: asdict(named) for reason, named in tally.left_out.items()},
                "evicted": None if evicted is None else evicted.total(),
                "namespaces": namespaces,
                "seconds": round(seconds, 3),
            }
        )
    else:
        print(f"restored {_entries(tally.imported)} in {seconds:.1f} s")
        for name, counts in namespaces.items():
            known = [f"{count:,} {what}" for what, count in counts.items() if count is not None]
            print(f"  {_label(name)}: {', '.join(known)}")
        if tally.kept:
            print(f"{tally.kept:,} not restored: the cluster has these keys (--overwrite replaces them)")
        if tally.gone:
            print(f"{tally.gone:,} not restored: expired since the backup")
    for reason, named in tally.left_out.items():
        print(f"{named.count:,} not restored, such as {printable(named.example)}: {reason}", file=sys.stderr)


def _label(namespace: str) -> str:
    return printable(namespace) or "(none)"


def _entries(count: int) -> str:
    return pluralize(count, "entry", "entries")
