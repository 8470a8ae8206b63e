"""Says which change would raise the hit ratio, and by how much, from the causes of misses and the curves."""

import math
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from cacheservice.errors import format_key
from cacheservice.explain.namespaces import NamespaceFigures, merge_namespaces
from cacheservice.limits import TTL_FACTOR
from cacheservice.v1.admin_pb2 import StatsResponse, StorePart

MAX_SENTENCES: Final = 3
MIN_MISSES: Final = 100
"""Fewer misses get no advice."""
MIN_GAIN: Final = 0.005
"""The least rise of a hit ratio that is worth a change."""
MIN_SAMPLED_KEYS: Final = 100
"""With fewer keys in the samples of all nodes, a miss ratio curve is too rough to be quoted."""
MAIN_SHARE: Final = 0.5


class Advice(NamedTuple):
    """One sentence, with the figures in it."""

    kind: str
    """What it is about: "ttl", "memory", "too_large" or "not_seen"."""
    namespace: str
    text: str
    hit_ratio: float
    """The hit ratio to expect after the change, 0 to 1."""
    misses_saved: float = 0
    memory_factor: float | None = 1
    """How much memory that hit ratio needs, relative to the present; None if that is not known."""


def advise(nodes: Sequence[StatsResponse], *, knows_values: bool = True) -> list[Advice]:
    """Returns up to MAX_SENTENCES, those that save the most misses first.

    Without `knows_values`, as for an access log, nothing is said about whether values have changed.
    """
    namespaces = merge_namespaces(usage for node in nodes for usage in node.namespaces)
    return advise_on(namespaces, nodes, knows_values=knows_values)


def advise_on(
    namespaces: Sequence[NamespaceFigures], nodes: Sequence[StatsResponse], *, knows_values: bool = True
) -> list[Advice]:
    """Like `advise`, for a caller that has merged the nodes' namespaces already."""
    parts: dict[str, list[StorePart]] = {}
    for part in (part for node in nodes for part in node.parts):
        parts.setdefault(part.namespace, []).append(part)
    found: list[Advice] = []
    for name, copies in parts.items():
        own = [each for each in namespaces if (each.name if each.name in parts else "") == name]
        found += _on_memory(name, copies, own, is_whole=len(parts) == 1)
        for each in own:
            if each.misses >= MIN_MISSES:
                found += (*_on_ttl(each, copies, knows_values), *_on_size(each), *_on_new_keys(each))
    return sorted(found, key=lambda advice: -advice.misses_saved)[:MAX_SENTENCES]


def _on_ttl(figures: NamespaceFigures, parts: Sequence[StorePart], knows_values: bool) -> Iterator[Advice]:
    saved, compared = figures.expired["avoidable"], figures.expired["compared"]
    unchanged = figures.expired["unchanged"] / (compared or 1) if knows_values else 1.0
    if saved < MIN_GAIN * figures.reads or unchanged < MAIN_SHARE:
        return
    # Little's law: each remaining miss stores an entry that lives so much longer.
    growth = max(0.0, TTL_FACTOR * (1 - saved / figures.misses) - 1) * figures.bytes
    room = sum(max(part.max_bytes, part.limit_bytes) for part in parts)
    needed = (sum(part.bytes for part in parts) + growth) / room
    factor = max(1.0, math.ceil(10 * needed) / 10)
    subject = _share_of_misses(figures, unchanged * figures.causes["expired"])
    which = " of values that had not changed" if knows_values else ""
    memory = f" and {factor:g} times the memory" if factor > 1 else ""
    before, after = figures.hits / figures.reads, (figures.hits + saved) / figures.reads
    evicts = figures.causes["evicted"] >= MIN_GAIN * figures.reads
    rise = _rise("its", before, after, "at least " if evicts else "")
    text = f"{subject} are expiries{which}; with ten times the time to live{memory}, {rise}."
    yield Advice("ttl", figures.name, text, after, saved, factor)


def _on_memory(
    name: str, parts: Sequence[StorePart], namespaces: Sequence[NamespaceFigures], *, is_whole: bool
) -> Iterator[Advice]:
    reads, misses = sum(each.reads for each in namespaces), sum(each.misses for each in namespaces)
    if misses < max(MIN_MISSES, MIN_GAIN * reads):
        return
    evicted, unknown = (sum(each.causes[cause] for each in namespaces) for cause in ("evicted", "unknown"))
    doubled = [(part, each) for part in parts for each in part.estimates if each.factor == 2]
    saved = sum((part.hits + part.misses) * each.hit_ratio - part.hits for part, each in doubled)
    most = evicted + unknown if any(part.evictions for part in parts) else 0
    saved, before = min(max(0, saved), most), 1 - misses / reads
    whose = "" if is_whole else f" for {_quoted(name)}" if name else " for the namespaces without a share"
    which = "the overall" if is_whole else "its" if name else "their"
    is_rough = sum(each.sampled_keys for _, each in doubled) < MIN_SAMPLED_KEYS
    if is_rough and most >= MIN_GAIN * reads:
        after = before + most / reads
        text = f"With more memory{whose}, {_rise(which, before, after, 'at most ')}."
        yield Advice("memory", name, text, after, most / 2, None)
    elif saved >= MIN_GAIN * reads:
        after = before + saved / reads
        text = f"With twice the memory{whose}, {_rise(which, before, after)}."
        yield Advice("memory", name, text, after, saved, 2)
    else:
        text = f"More memory{whose} would not help: with twice as much, {which} hit ratio would stay at"
        yield Advice("memory", name, f"{text} {100 * before:.0f} %.", before, 0, 2)


def _on_size(figures: NamespaceFigures) -> Iterator[Advice]:
    saved = figures.causes["too_large"]
    if saved >= MIN_GAIN * figures.reads:
        before, after = figures.hits / figures.reads, (figures.hits + saved) / figures.reads
        subject, rise = _share_of_misses(figures, saved), _rise("its", before, after, "at most ")
        text = f"{subject} are values that are too large; if they could be stored, {rise}."
        yield Advice("too_large", figures.name, text, after, saved)


def _on_new_keys(figures: NamespaceFigures) -> Iterator[Advice]:
    new = figures.causes["not_seen"]
    if new >= MAIN_SHARE * max(figures.misses, figures.reads / 2):
        best = 1 - new / figures.reads
        text = (
            f"{_share_of_misses(figures, new)} are keys that were not seen before; no memory or time to live"
            f" would lift its hit ratio above {100 * best:.0f} %."
        )
        yield Advice("not_seen", figures.name, text, best, misses_saved=1)  # Ahead of "would not help".


def _share_of_misses(figures: NamespaceFigures, misses: float) -> str:
    whose = f" of {_quoted(figures.name)}" if figures.name else " outside namespaces"
    return f"{100 * misses / figures.misses:.0f} % of the misses{whose}"


def _quoted(name: str) -> str:
    return "the other namespaces" if name == "*" else format_key(name)


def _rise(subject: str, before: float, after: float, bound: str = "") -> str:
    digits = 0 if after - before >= 0.02 and after < 0.99 else 1
    return (
        f"{subject} hit ratio would rise from {100 * before:.{digits}f} to {bound}{100 * after:.{digits}f} %"
    )
