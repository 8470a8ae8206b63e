"""What an import needs to know of the cache that entries come from. Times are in milliseconds."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from cacheservice.tools.importers.tally import KeyTally

MAX_BATCH_KEYS: Final = 1_000
"""Maximum number of keys that are read and written together."""
MAX_BATCH_BYTES: Final = 1024 * 1024
"""Maximum size of their values; the last one may exceed it."""
MAX_SOURCE_VALUE_BYTES: Final = 256 * 1024 * 1024
"""Size above which no cluster takes a value (the highest `max_value_bytes`). It is not read then."""
TOO_LARGE: Final = "value above 256 MiB"

Position = dict[str, Any]
"""How far an import has come, as JSON. Only the source that made it understands it."""
Selects = Callable[[bytes], bool]
"""Whether an entry with this key is wanted."""


class SourceFailed(Exception):
    """The source cannot be read, or not any further."""


class SourceRefused(SourceFailed):
    """The source does not accept the password, or the user lacks a right."""


class SourceStale(SourceFailed):
    """The source answers, but its data is not current: it is loading, or cut off from its primary."""


class SourceValue(NamedTuple):
    value: bytes
    expires_ms: int
    """When it expires, by Clock.now_ms; 0 for never."""
    lost: str = ""
    """What the source has beside the value, and the cluster has no place for."""
    is_collection: bool = False
    """Whether `value` is one, as packing.py makes it."""
    unfit: str = ""
    """Why the value cannot be imported, if that has shown only when it was read. `value` is empty then."""

    def has_expired(self, now_ms: int) -> bool:
        return 0 < self.expires_ms <= now_ms


@dataclass(frozen=True, slots=True)
class KeyBatch:
    """Keys whose values the source can give, at most MAX_BATCH_KEYS."""

    keys: list[bytes]
    read: Callable[[list[bytes]], dict[bytes, SourceValue]]
    """Returns the values of some of the keys, as they are now. Those that have none any more are missing."""
    tally: KeyTally
    """What became of other keys that were found together with these."""
    position: Position
    """Where to go on after this batch."""


class Source(Protocol):
    """A cache that is read once. Its methods block; one thread at a time calls them.

    All of them, and `read` of its batches, raise SourceFailed.
    """

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        """Yields all keys that are there during the whole iteration, from `start` on.

        Some may come twice.
        """
        ...

    @property
    def other_databases(self) -> Mapping[int, int]:
        """Number of keys in each database that is not imported, once everything has been read."""
        ...

    def progress(self) -> float:
        """Returns the share that has been read so far, from 0 to about 1."""
        ...

    def close(self) -> None: ...


class ReportingSource(Source, Protocol):
    """A source that tells what it does not know. Both lists have sentences, once everything has been read."""

    @property
    def gaps(self) -> Sequence[str]:
        """Why entries may be missing or out of date, beyond the keys that were counted."""
        ...

    @property
    def warnings(self) -> Sequence[str]:
        """What the operator should know, although everything that was asked for has been read."""
        ...


def batches_of(
    keys: Sequence[tuple[bytes, int]],
    read: Callable[[list[bytes]], dict[bytes, SourceValue]],
    tally: KeyTally,
    before: Position,
    after: Position,
) -> Iterator[KeyBatch]:
    """Cuts keys, given with the sizes of their values in bytes, into batches.

    Yields at least one batch. Only the last one is followed by the position `after`.
    """
    batch: list[bytes] = []
    total = 0
    for key, size in keys:
        if total >= MAX_BATCH_BYTES or len(batch) == MAX_BATCH_KEYS:
            yield KeyBatch(batch, read, tally, before)
            batch, total, tally = [], 0, KeyTally()
        batch.append(key)
        total += size
    yield KeyBatch(batch, read, tally, after)
