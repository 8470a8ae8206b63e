"""The kinds of entries, and the rules of namespaces. Each row goes through all carriers of test_pairs.py."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from cacheservice.client import Outcome

HOUR = 3_600
PREFIX = "shop-"
"""Begins all keys and tags."""
TAG = f"{PREFIX}sale"


@dataclass(frozen=True)
class Entry:
    """All that a caller can learn of an entry. Durations are in whole hours, so they last through a test."""

    type: str
    """absent, value, hash, list, set or sorted_set."""
    contents: Any = None
    """What a read returns. A set is a sorted list, and a sorted set has the score of each member."""
    tags: tuple[str, ...] = ()
    ttl: int = 0
    is_expired: bool = False
    stale: int = 0
    stale_if_error: int = 0
    load: int = 0


class Kind(NamedTuple):
    entry: Entry
    form: str = "plain"
    """How a node holds it: plain, compressed, large, or deleted."""


def _names(count: int, size: int) -> list[str]:
    return [f"é{number:0{size}}" for number in range(count)]


def _hash(count: int, size: int) -> Entry:
    return Entry("hash", {f"field {name[-3:]}": name.encode() for name in _names(count, size)})


def _list(count: int, size: int) -> Entry:
    return Entry("list", [name.encode() for name in _names(count // 2, size)[::-1] * 2])


def _sorted_set(count: int, size: int) -> Entry:
    return Entry("sorted_set", {name: 1.5 - rank for rank, name in enumerate(_names(count, size))})


_RECORD = b"".join(b'{"name of field %d": "value %d"}' % (field, field * 7) for field in range(30))

KINDS = {
    "plain": Kind(Entry("value", b"\0\xffvalue")),
    "empty": Kind(Entry("value", b"")),
    "compressed": Kind(Entry("value", _RECORD), "compressed"),
    "loaded": Kind(Entry("value", b"fresh", ttl=1, stale=3, stale_if_error=4, load=5)),
    "stale": Kind(Entry("value", b"old", is_expired=True, stale=3)),
    "absent": Kind(Entry("absent", Outcome.ABSENT, ttl=1)),
    "deleted": Kind(Entry("value", b"gone"), "deleted"),
    "small hash": Kind(_hash(2, 3)),
    "small list": Kind(_list(4, 3)),
    "small set": Kind(Entry("set", _names(2, 3))),
    "small sorted set": Kind(_sorted_set(3, 3)),
    "large hash": Kind(_hash(7, 20_000), "large"),  # Several pieces in an export, and parts in a handoff.
    "large list": Kind(_list(12, 3_000), "large"),
    "large set": Kind(Entry("set", _names(12, 3_000)), "large"),
    "large sorted set": Kind(_sorted_set(12, 3_000), "large"),
}

RULES: Mapping[str, Mapping[str, Any]] = {
    "default": {},
    "colocated": {"colocate": True},
    "journaled": {"journal": "write"},
    "strict": {"consistency": "strict"},
    "noeviction": {"policy": "noeviction", "share": 0.1},
    "regions-copy": {"regions": "copy"},
    "regions-invalidate": {"regions": "invalidate"},
}
"""The settings of a namespace. All also have compression, which only applies to the kind `compressed`."""


class Pair(NamedTuple):
    """One entry of a kind, under a rule."""

    kind: str
    rule: str
    is_tagged: bool
    """Whether the entry also has tags and a time to live."""

    def __str__(self) -> str:
        return f"kind {'tagged ' * self.is_tagged}{self.kind}, rule {self.rule}"

    @property
    def key(self) -> str:
        return f"{PREFIX}{self.rule}:{self.kind}"

    @property
    def form(self) -> str:
        return KINDS[self.kind].form

    @property
    def entry(self) -> Entry:
        entry = KINDS[self.kind].entry
        if self.is_tagged:
            return replace(entry, tags=(f"{PREFIX}other", TAG), ttl=0 if entry.is_expired else 2)
        return entry

    @property
    def is_durable(self) -> bool:
        """Whether a write is on the disk before it is acknowledged."""
        settings = RULES[self.rule]
        return settings.get("journal") == "write" or settings.get("consistency") == "strict"

    @property
    def is_copied(self) -> bool:
        """Whether the other regions get the entry."""
        return RULES[self.rule].get("regions") == "copy" and self.form != "large"


def all_pairs(*, swapped: bool) -> list[Pair]:
    """Tags every other pair, as on a chessboard. With `swapped`, the other half is tagged."""
    return [
        Pair(kind, rule, is_tagged=(row + column) % 2 == swapped)
        for column, rule in enumerate(RULES)
        for row, kind in enumerate(KINDS)
    ]
