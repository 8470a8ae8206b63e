"""simulate: replays an access log against the store, without a network."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated

import typer
from pydantic import ByteSize, TypeAdapter, ValidationError

from cacheservice.cli.output import Json, counted, fail, print_json
from cacheservice.cli.trace import FormatOption, Limit, TraceOption
from cacheservice.errors import EntryTooLarge, Overloaded
from cacheservice.store import POLICIES, Entry, Store, cost_of_one, pack
from cacheservice.tools.traces.formats import read_trace
from cacheservice.tools.traces.keys import MAX_SIZE
from cacheservice.tools.traces.request import Request

MS_PER_REQUEST = 1
UPKEEP_MS = 1_000
_LEAST_BYTES = 1_024


@dataclass(slots=True)
class HitCount:
    requests: int = 0
    hits: int = 0

    @property
    def miss_ratio(self) -> float:
        return 1 - self.hits / self.requests if self.requests else 0.0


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
            "--size", min=0, max=MAX_SIZE, help="Size of the values in bytes, where the log does not tell it."
        ),
    ] = 0,
    trace_format: FormatOption = None,
    limit: Limit = None,
    json: Json = False,
) -> None:
    """Replay an access log against the store, to choose an eviction policy and a size.

    Entries expire by the times in the log. If it has none, each request takes 1 ms.
    """
    if policy not in POLICIES:
        raise typer.BadParameter(f"{policy!r} is not one of {', '.join(POLICIES)}", param_hint="--policy")
    if (max_entries is None) == (max_memory is None):
        raise typer.BadParameter("give either --max-entries or --max-memory")
    if max_entries is None:
        store = Store(_bytes(max_memory or ""), policy)
    else:
        store = Store(max_entries, policy, cost=cost_of_one)
    ignored: Counter[str] = Counter()
    try:
        outcome = run_trace(store, read_trace(trace, limit, trace_format, ignored), value_size)
    except ValueError as error:
        fail(str(error))
    if not outcome.requests:
        fail(f"{trace} holds no requests to count")
    if json:
        print_json(
            {
                "policy": policy,
                "requests": outcome.requests,
                "hits": outcome.hits,
                "miss_ratio": outcome.miss_ratio,
                "evictions": store.stats.evictions,
                "expirations": store.stats.expirations,
                "ignored": dict(ignored.most_common()),
            }
        )
    else:
        ratio = f"miss ratio {outcome.miss_ratio:.2%}"
        print(f"{policy}: {counted(outcome.requests, 'request')}, {counted(outcome.hits, 'hit')}, {ratio}")


def run_trace(store: Store, requests: Iterable[Request], value_size: int = 0) -> HitCount:
    """Replays the requests. A get that misses stores the entry. Only gets count in the result.

    Values of unknown size have `value_size` bytes.
    """
    outcome = HitCount()
    now = 0
    began: float | None = None
    upkeep_at = UPKEEP_MS
    version = 0
    for key, size, ttl, op, time in requests:
        if time is None:
            now += MS_PER_REQUEST
        else:
            began = time if began is None else began
            now = max(now, MS_PER_REQUEST + round((time - began) * 1_000))
        version += 1
        if now >= upkeep_at:
            upkeep_at = now + UPKEEP_MS
            while store.upkeep(now):
                pass
        if op == "delete":
            store.delete(key)
            continue
        if op == "get":
            outcome.requests += 1
            if store.get(key, now) is not None:
                outcome.hits += 1
                continue
        expires = now + round(ttl * 1_000) if ttl else 0
        _set(store, key, pack(Entry(bytes(value_size if size is None else size), version, now, expires)), now)
    return outcome


def _set(store: Store, key: str, packed: bytes, now: int) -> None:
    try:
        store.set(key, packed)
    except EntryTooLarge:
        store.delete(key)
    except Overloaded:
        while store.upkeep(now):
            pass
        store.set(key, packed)


def _bytes(text: str) -> int:
    try:
        size = TypeAdapter(ByteSize).validate_python(text)
    except ValidationError:
        raise typer.BadParameter(f"{text!r} is not a size such as 64MiB", param_hint="--max-memory") from None
    if size < _LEAST_BYTES:
        raise typer.BadParameter(
            f"{size:,} bytes are too few for an entry; give the unit, as in 64MiB", param_hint="--max-memory"
        )
    return int(size)
