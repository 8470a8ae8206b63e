"""The interface of import sources, such as a Redis server or an RDB file. Times are in milliseconds."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Protocol

from cacheservice.limits import PIECE_BYTES
from cacheservice.tools.importers.packing import Pieces
from cacheservice.tools.importers.tally import KeyTally

MAX_BATCH_KEYS: Final = 1_000
"""Maximum number of keys that are read and written together."""
MAX_BATCH_BYTES: Final = 1024 * 1024
"""Maximum size of the values in one batch; the last value may exceed it."""
MAX_SOURCE_VALUE_BYTES: Final = 256 * 1024 * 1024
"""Values above this size are skipped unread: it is the highest possible `max_value_bytes`."""
TOO_LARGE: Final = "value above 256 MiB"

Position = dict[str, Any]
"""An import's checkpoint as JSON, in a format that is private to each source."""
KeyFilter = Callable[[bytes], bool]
"""Whether an entry with this key is wanted."""


class SourceFailed(Exception):
    """Reading from the import source failed."""


class SourceRefused(SourceFailed):
    """The source does not accept the password, or the user lacks a permission."""


class SourceStale(SourceFailed):
    """The source's data is not current: it is loading, or disconnected from its primary."""


class SourceValue(NamedTuple):
    value: bytes
    expires_ms: int
    """Expiry time of the entry, by Clock.now_ms; 0 for never."""
    is_collection: bool = False
    """Whether `value` is a collection in the nodes' storage format."""
    skip_reason: str = ""
    """Why the value cannot be imported, if reading it revealed that. `value` is then empty."""
    pieces: Pieces | None = None
    """A collection that is too large for one Set. `value` is then empty."""

    @property
    def size(self) -> int:
        return len(self.value) if self.pieces is None else self.pieces.size

    def has_expired(self, now_ms: int) -> bool:
        return 0 < self.expires_ms <= now_ms


def collection_value(pieces: Pieces, expires_ms: int) -> SourceValue | None:
    """Returns a collection as a value to import; None if it is empty."""
    if len(pieces) > 1 or pieces.size > 2 * PIECE_BYTES:
        return SourceValue(b"", expires_ms, is_collection=True, pieces=pieces)
    return SourceValue(next(iter(pieces)), expires_ms, is_collection=True) if pieces else None


@dataclass(frozen=True, slots=True)
class KeyBatch:
    """Up to MAX_BATCH_KEYS source keys, with a function that reads their values."""

    keys: list[bytes]
    read: Callable[[list[bytes]], dict[bytes, SourceValue]]
    """Returns the current values of the given keys, and omits keys that no longer exist."""
    tally: KeyTally
    """Outcome counts for this batch, starting with the keys that were skipped while it was listed."""
    position: Position
    """Checkpoint from which an import resumes after this batch."""


class Source(Protocol):
    """A cache or file to import from. Its methods block, and are not thread-safe.

    The methods, and `read` of each batch, raise SourceFailed.
    """

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        """Yields batches of keys, from the checkpoint `start` on.

        Every key that exists throughout the iteration appears at least once.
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
    """An import source that also reports possible data gaps and warnings, once it has been read."""

    @property
    def gaps(self) -> Sequence[str]:
        """Why entries may be missing or out of date, beyond the keys that were counted."""
        ...

    @property
    def warnings(self) -> Sequence[str]:
        """Messages for the operator that do not make the import incomplete."""
        ...


def split_batches(
    keys: Sequence[tuple[bytes, int]],
    read: Callable[[list[bytes]], dict[bytes, SourceValue]],
    tally: KeyTally,
    before: Position,
    after: Position,
) -> Iterator[KeyBatch]:
    """Splits (key, value size) pairs into at least one batch, within the key and byte limits.

    The last batch has the checkpoint `after`; all others have `before`.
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
