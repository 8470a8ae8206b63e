"""A recorded access log in memory, stored in columns."""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from dataclasses import dataclass

UNKNOWN = -1


@dataclass(frozen=True, slots=True)
class Trace:
    """Recorded requests, in their original order."""

    keys: list[str]
    kinds: list[str]
    sizes: array[int]
    """Size of each value in bytes, or UNKNOWN."""
    ttls: array[float]
    """Time to live in seconds; 0 if the log does not contain it."""

    @classmethod
    def of(cls, requests: Iterable[tuple[str, int | None, float, str]], max_size: int) -> Trace:
        """Creates a trace from the key, size, time to live and kind of each request.

        Raises ValueError if a value has more than `max_size` bytes.
        """
        trace = cls([], [], array("q"), array("d"))
        known: dict[str, str] = {}
        for key, size, ttl, kind in requests:
            if size is not None and size > max_size:
                raise ValueError(f"a value has {size:,} bytes, but at most {max_size:,} are allowed")
            trace.keys.append(known.setdefault(key, key))
            trace.kinds.append(known.setdefault(kind, kind))
            trace.sizes.append(UNKNOWN if size is None else size)
            trace.ttls.append(ttl)
        return trace

    def __len__(self) -> int:
        return len(self.keys)
