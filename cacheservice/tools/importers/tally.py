"""What became of the keys of an import or a copy: each counts once."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from cacheservice.errors import CacheServiceError


@dataclass(slots=True)
class Named:
    """A number of keys, with one of them as an example."""

    count: int
    example: str


@dataclass(slots=True)
class KeyTally:
    """Counts of keys."""

    imported: int = 0
    kept: int = 0
    """The cluster has an entry of its own, or a service has removed it during the import."""
    gone: int = 0
    """Expired, removed or invalidated in the source."""
    not_selected: int = 0
    left_out: dict[str, Named] = field(default_factory=dict)
    """Those that should have come and could not, by reason."""
    incomplete: dict[str, Named] = field(default_factory=dict)
    """Those among the imported ones that have lost something, by what that is."""

    @property
    def lacking(self) -> int:
        """Number of keys that were left out."""
        return sum(named.count for named in self.left_out.values())

    @property
    def total(self) -> int:
        return self.imported + self.kept + self.gone + self.not_selected + self.lacking

    def leave_out(self, reason: str, key: bytes | str, count: int = 1) -> None:
        _note(self.left_out, reason, key, count)

    def has_lost(self, what: str, key: bytes | str) -> None:
        _note(self.incomplete, what, key, 1)

    def add(self, other: KeyTally) -> None:
        self.imported += other.imported
        self.kept += other.kept
        self.gone += other.gone
        self.not_selected += other.not_selected
        for reason, named in other.left_out.items():
            _note(self.left_out, reason, named.example, named.count)
        for what, named in other.incomplete.items():
            _note(self.incomplete, what, named.example, named.count)

    def as_json(self) -> dict[str, Any]:
        return asdict(self)

    @staticmethod
    def from_json(values: Mapping[str, Any]) -> KeyTally:
        """Reverses `as_json`. Raises TypeError or KeyError for anything else."""
        named = {
            name: {reason: Named(**each) for reason, each in values[name].items()}
            for name in ("left_out", "incomplete")
        }
        return KeyTally(**{**values, **named})


def reason_of(error: CacheServiceError) -> str:
    """Describes why the cluster has refused an entry."""
    field_, bound = error.metadata.get("field"), error.metadata.get("bound")
    return f"{field_} must be {bound}" if field_ and bound else error.reason


def _note(noted: dict[str, Named], reason: str, key: bytes | str, count: int) -> None:
    if (named := noted.get(reason)) is not None:
        named.count += count
    else:
        example = key if isinstance(key, str) else key.decode(errors="backslashreplace")
        noted[reason] = Named(count, example)
