"""Counts the keys of an import, copy or restore by outcome."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from cacheservice.errors import CacheServiceError, NamespaceFull
from cacheservice.tools.importers.arrivals import Arrival


@dataclass(slots=True)
class KeyCount:
    """A number of keys, with one of them as an example."""

    count: int
    example: str


@dataclass(slots=True)
class KeyTally:
    """Number of keys by outcome of an import, copy or restore."""

    imported: int = 0
    kept: int = 0
    """Keys that the cluster already had, perhaps from an attempt that failed, or that were deleted since."""
    gone: int = 0
    """Keys that had expired, or were removed or invalidated, in the source."""
    not_selected: int = 0
    left_out: dict[str, KeyCount] = field(default_factory=dict)
    """Selected keys that could not be imported, by reason."""
    arrivals: list[Arrival] = field(default_factory=list, compare=False, repr=False)
    """In the tally of one batch of an import: the keys that the cluster has got, or had already."""

    @property
    def left_out_count(self) -> int:
        """Number of keys that were left out."""
        return sum(named.count for named in self.left_out.values())

    @property
    def total(self) -> int:
        return self.imported + self.kept + self.gone + self.not_selected + self.left_out_count

    def leave_out(self, reason: str, key: bytes | str, count: int = 1) -> None:
        example = key if isinstance(key, str) else key.decode(errors="backslashreplace")
        self.left_out.setdefault(reason, KeyCount(0, example)).count += count

    def add(self, other: KeyTally) -> None:
        self.imported += other.imported
        self.kept += other.kept
        self.gone += other.gone
        self.not_selected += other.not_selected
        for reason, named in other.left_out.items():
            self.leave_out(reason, named.example, named.count)

    def as_json(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if name != "arrivals"}

    @staticmethod
    def from_json(values: Mapping[str, Any]) -> KeyTally:
        """Reverses `as_json`. Raises TypeError or KeyError for anything else."""
        left_out = {reason: KeyCount(**each) for reason, each in values["left_out"].items()}
        return KeyTally(**{**values, "left_out": left_out})


def reason_of(error: CacheServiceError) -> str:
    """Describes why the cluster has refused an entry."""
    field_, bound = error.metadata.get("field"), error.metadata.get("bound")
    if isinstance(error, NamespaceFull) and bound:  # Its bound is not that of one value.
        return f"no room ({bound})"
    return f"{field_} must be {bound}" if field_ and bound else error.reason
