"""get, set, delete, touch, incr: operations on a single entry."""

from __future__ import annotations

import os
import sys
from typing import Annotated

import typer

from cacheservice.cli.connecting import connected, open_client
from cacheservice.cli.output import (
    DEFAULT_TARGET,
    Json,
    Target,
    as_text,
    counted,
    print_json,
    run,
    split_targets,
)
from cacheservice.client import Lookup, SetResult

Key = Annotated[str, typer.Argument(help="The key.")]
Ttl = Annotated[
    float, typer.Option("--ttl", help="Time to live in seconds; 0 for the namespace's default, or no expiry.")
]


@connected
def get(key: Key, target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Print the value of a key. If there is no entry, print nothing; the exit code is still 0."""

    async def work() -> Lookup:
        async with open_client(split_targets(target)) as client:
            return await client.lookup(key)

    found = run(work())
    if json:
        print_json(
            {
                "key": key,
                "outcome": found.outcome.value,
                **({} if found.value is None else as_text(found.value)),
                "bytes": found.size,
                "held_bytes": found.held_size,
                "version": str(found.version),
                "ttl_seconds": found.ttl,
                "age_seconds": found.age,
                "served_by": found.served_by,
                "hops": found.hops,
                "from_replica": found.from_replica,
            }
        )
    elif found.value is None:
        print(f"there is no entry {key!r}", file=sys.stderr)
    else:
        # A pipe gets exactly the value. On a terminal, a newline keeps the prompt on its own line.
        sys.stdout.buffer.write(found.value + (b"\n" if sys.stdout.isatty() else b""))
        sys.stdout.flush()


@connected
def set_(
    key: Key,
    value: Annotated[str, typer.Argument(help="The value; - reads it from standard input.")],
    ttl: Ttl = 0,
    if_absent: Annotated[
        bool, typer.Option("--if-absent", help="Write only if the key has no entry.")
    ] = False,
    if_present: Annotated[
        bool, typer.Option("--if-present", help="Write only if the key has an entry.")
    ] = False,
    if_version: Annotated[
        int | None, typer.Option("--if-version", help="Write only if the entry has this version.")
    ] = None,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Write a value."""
    content = sys.stdin.buffer.read() if value == "-" else os.fsencode(value)
    if [if_absent, if_present, if_version is not None].count(True) > 1:
        raise typer.BadParameter("of --if-absent, --if-present and --if-version only one may be given")

    async def work() -> SetResult:
        async with open_client(split_targets(target)) as client:
            return await client.set(
                key, content, ttl, if_absent=if_absent, if_present=if_present, if_version=if_version
            )

    done = run(work())
    if json:
        print_json({"stored": done.stored, "version": str(done.version), "replicas": done.replicas})
    elif done.stored:
        print(f"stored on {counted(done.replicas, 'node')}, version {done.version}")
    elif done.version:
        print(f"not stored: the entry has version {done.version}")
    else:
        print("not stored: there is no entry")


@connected
def delete(key: Key, target: Target = DEFAULT_TARGET, json: Json = False) -> None:
    """Delete an entry."""

    async def work() -> bool:
        async with open_client(split_targets(target)) as client:
            return await client.delete(key)

    deleted = run(work())
    if json:
        print_json({"deleted": deleted})
    else:
        print("deleted" if deleted else "not found")


@connected
def touch(
    key: Key,
    ttl: Annotated[float, typer.Argument(help="New time to live in seconds; 0 as for set --ttl.")],
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Set an entry's remaining time to live."""

    async def work() -> bool:
        async with open_client(split_targets(target)) as client:
            return await client.touch(key, ttl or None)

    touched = run(work())
    if json:
        print_json({"touched": touched})
    else:
        print("touched" if touched else "not found")


@connected
def incr(
    key: Key,
    delta: Annotated[
        int, typer.Argument(help="Amount to add. One below 0 comes after --, as in: incr visits -- -5.")
    ] = 1,
    initial: Annotated[
        int, typer.Option("--initial", help="Initial value of a counter that does not exist.")
    ] = 0,
    ttl: Ttl = 0,
    target: Target = DEFAULT_TARGET,
    json: Json = False,
) -> None:
    """Add to a counter."""

    async def work() -> int:
        async with open_client(split_targets(target)) as client:
            return await client.incr(key, delta, initial=initial, ttl=ttl)

    value = run(work())
    if json:
        print_json({"value": value})
    else:
        print(value)
