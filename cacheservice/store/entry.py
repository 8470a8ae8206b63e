"""Packed entries: an entry as one bytes object, with a header, optional fields, and the value.

The cyclic garbage collector does not track packed entries, and they are smaller than objects with fields.

An entry expires when it stops being fresh, and is dead when it is no longer served at all, not even as stale.
The header begins with the time of death, most significant byte first, so that packed entries sort by it:
`packed < dead_before(now)` is all that it takes to check for expiry.

A store may hold an entry with its value compressed (see dictionary.py); the metadata keeps its layout.
Functions that read only metadata take `bytes`; functions that need the original value take `Packed`.
"""

from collections.abc import Callable, Sequence
from enum import IntEnum
from struct import Struct
from typing import Final, NewType, TypeGuard

from librt.strings import BytesWriter, read_i64_be, write_i64_be
from mypy_extensions import mypyc_attr

from cacheservice.store.record import Record
from cacheservice.store.table import SMALL_BYTES

LAYOUT: Final = 1
"""Number of this layout, which snapshots, journals and other nodes rely on. Raise it with every change."""

_HEADER = Struct(">QQqB")
_OPTIONS: Final = Struct(">QQQH")
_TIME = Struct(">Q")
_pack_header: Final = _HEADER.pack
_unpack_header: Final = _HEADER.unpack_from
_HEADER_SIZE: Final = _HEADER.size
_OPTIONS_END: Final = _HEADER_SIZE + _OPTIONS.size
_HAS_OPTIONS: Final = 1
_IS_ABSENT: Final = 2
_IS_COLLECTION: Final = 4
_IS_COMPRESSED: Final = 8
_IS_PROVISIONAL: Final = 16
_HAS_SOURCE_VERSION: Final = 32
_OUTLIVES_FIELDS: Final = 64
_RARE_BYTES: Final = 8
"""Size of a number that few entries have. These precede the tags, and count towards their size."""
_LOCK: Final = 1
"""Stands in place of `outlives_fields_ms` in a lock. Only a hash has fields, so a node or a reader of files
that knows nothing of locks ignores it, and passes it on."""
_POSSIBLE_LOCK: Final = 3
"""The same for `Entry.may_be_lock`."""
_FLAG_BYTES: Final = [bytes((flags,)) for flags in range(256)]
_VERSION_START: Final = 8
_CREATED_START: Final = 16
_STALE_IF_ERROR_START: Final = _HEADER_SIZE + 8
_LOAD_MS_START: Final = _HEADER_SIZE + 16
_NEVER: Final = 2**64 - 1
_WRITTEN_BYTES: Final = 192
"""Size up to which a value fits into the buffer that a `BytesWriter` begins with."""
_SLICED_BYTES: Final = 8 * 1024
"""Size below which a second copy costs less than a memoryview."""

FLAGS: Final = _HEADER.size - 1
"""Offset of the flags byte in a packed entry. It is 0 if the entry has nothing but a header and a value."""

Packed = NewType("Packed", bytes)
"""A packed entry whose value is not dictionary-compressed."""

VIEWED_BYTES: Final = 1024 * 1024
"""Entries of at least this size are read through a memoryview, because copying would dominate the read."""

RATE_LIMIT_MAGIC: Final = b"GCRA"
"""Begins the value of a rate limit; see node/rate_limits.py."""
_RATE_LIMIT_BYTES: Final = 20

MAX_TIME = 2**63
"""Latest time, in ms, that an entry may contain."""
MAX_DURATION_MS: Final = 2**48
"""Longest age, time to live or other duration of an entry from another node."""


@mypyc_attr(acyclic=True, free_list_len=1)
class Entry(Record):
    """A value with its metadata. Times are readings of Clock.now_ms, durations are in milliseconds."""

    def __init__(
        self,
        value: bytes,
        version: int,
        created: int,
        expires: int = 0,
        stale_ms: int = 0,
        load_ms: int = 0,
        tags: tuple[str, ...] = (),
        stale_if_error_ms: int = 0,
        absent: bool = False,
        collection: bool = False,
        provisional: bool = False,
        source_version: int = 0,
        outlives_fields_ms: int = 0,
        is_lock: bool = False,
        may_be_lock: bool = False,
    ) -> None:
        self.value = value
        self.version = version
        self.created = created
        """When the value was written, in ms of `Clock.now_ms`; negative if before that clock's origin."""
        self.expires = expires
        """When the entry stops being fresh, in ms of `Clock.now_ms`; 0 if it never expires."""
        self.stale_ms = stale_ms
        """How long after `expires` the entry is still served as stale."""
        self.load_ms = load_ms
        """How long the value took to load."""
        self.tags = tags
        self.stale_if_error_ms = stale_if_error_ms
        """How long after `expires` the entry is kept for an outage of its origin
        (stale-if-error)."""
        self.absent = absent
        """Whether the entry records that the value does not exist (negative caching)."""
        self.collection = collection
        """Whether the value is a collection, encoded as node/collections describes."""
        self.provisional = provisional
        """Whether the value may come from a lagging origin, so that nothing may extend its life."""
        self.source_version = source_version
        """A lower version that invalidations compare instead, or 0; see tombstones/source_versions.py."""
        self.outlives_fields_ms = outlives_fields_ms
        """For a hash that `expires` with its last field: how much later its own time to live ends."""
        self.is_lock = is_lock
        """Whether the entry is a lock, and so is evicted last. A collection is none."""
        self.may_be_lock = may_be_lock
        """Whether the entry is no lock of ours, but was written as most programs take one; see tiers.py."""

    @property
    def is_plain(self) -> bool:
        """Whether the entry has no optional fields: only a value, a version and times."""
        return not (
            self.stale_ms
            or self.load_ms
            or self.tags
            or self.stale_if_error_ms
            or self.absent
            or self.collection
            or self.provisional
            or self.source_version
            or self.outlives_fields_ms
            or self.is_lock
            or self.may_be_lock
        )

    @property
    def kept_ms(self) -> int:
        """How long after `expires` the entry is kept for any purpose."""
        return max(self.stale_ms, self.stale_if_error_ms)

    def is_fresh(self, now: int) -> bool:
        return not self.expires or now < self.expires

    def make_provisional(self, end: int) -> None:
        """Lets the entry die at `end` at the latest, without stale periods."""
        self.provisional, self.expires = True, min(self.expires or end, end)
        self.stale_ms = self.stale_if_error_ms = 0

    def successor(self, created: int, expires: int) -> Entry:
        """Returns an entry without value and version that has what an edit, renaming or copy inherits."""
        entry = Entry(
            b"", 0, created, expires, tags=self.tags, is_lock=self.is_lock, may_be_lock=self.may_be_lock
        )
        if self.provisional:  # It takes over the contents, and so must not outlive them.
            entry.make_provisional(self.expires)
        return entry


class Freshness(IntEnum):
    """Whether, and to whom, an entry may be served."""

    FRESH = 1
    STALE = 2
    """May be served as stale."""
    KEPT = 3
    """May be served only to callers that fail to load the value; a miss for everybody else."""


def pack(entry: Entry) -> Packed:
    expires = entry.expires
    if entry.is_plain:
        return pack_plain(entry.value, entry.version, entry.created, expires)
    tag_bytes = "\0".join(entry.tags).encode() if entry.tags else b""
    flags = _HAS_OPTIONS | _IS_ABSENT * entry.absent | _IS_COLLECTION * entry.collection
    flags |= _IS_PROVISIONAL * entry.provisional
    mark = 0 if entry.collection else _LOCK if entry.is_lock else _POSSIBLE_LOCK if entry.may_be_lock else 0
    if rare := mark or entry.outlives_fields_ms:
        flags |= _OUTLIVES_FIELDS
        tag_bytes = rare.to_bytes(_RARE_BYTES) + tag_bytes
    if entry.source_version:
        flags |= _HAS_SOURCE_VERSION
        tag_bytes = entry.source_version.to_bytes(_RARE_BYTES) + tag_bytes
    header = _header(expires + entry.kept_ms if expires else 0, entry.version, entry.created, flags)
    write_i64_be(header, _signed(entry.stale_ms))
    write_i64_be(header, _signed(entry.stale_if_error_ms))
    write_i64_be(header, _signed(entry.load_ms))
    header.append(len(tag_bytes) >> 8)
    header.append(len(tag_bytes) & 0xFF)
    header.write(tag_bytes)
    return _with_value(header, entry.value)


def pack_plain(value: bytes, version: int, created: int, expires: int) -> Packed:
    """Packs an entry without optional fields; the arguments are those of Entry."""
    return _with_value(_header(expires, version, created, 0), value)


def _with_value(header: BytesWriter, value: bytes) -> Packed:
    if len(value) > _WRITTEN_BYTES:
        return Packed(header.getvalue() + value)
    header.write(value)
    return Packed(header.getvalue())


def _header(dies: int, version: int, created: int, flags: int) -> BytesWriter:
    """Begins a packed entry; `dies` is 0 for never. Compiled, this is much faster than `_pack_header`."""
    header = BytesWriter()
    write_i64_be(header, _signed(dies) if dies else -1)
    write_i64_be(header, _signed(version))
    write_i64_be(header, created)
    header.append(flags)
    return header


def unpack(packed: Packed) -> Entry:
    entry = head_of(packed)
    entry.value = packed[value_start(packed) :]
    return entry


def head_of(packed: bytes) -> Entry:
    """Unpacks an entry without its value."""
    flags, version, created, expires = (
        packed[FLAGS],
        version_of(packed),
        created_at(packed),
        expires_at(packed),
    )
    if not flags:
        return Entry(b"", version, created, expires)
    mark = _lock_mark(packed)
    return Entry(
        b"",
        version,
        created,
        expires,
        _uint64_at(packed, _HEADER_SIZE),
        load_ms_of(packed),
        tags_of(packed),
        _uint64_at(packed, _STALE_IF_ERROR_START),
        flags & _IS_ABSENT > 0,
        flags & _IS_COLLECTION > 0,
        flags & _IS_PROVISIONAL > 0,
        source_version_of(packed) if flags & _HAS_SOURCE_VERSION else 0,
        _outlives_fields_ms(packed) if flags & _OUTLIVES_FIELDS and not mark else 0,
        mark == _LOCK,
        mark == _POSSIBLE_LOCK,
    )


def _outlives_fields_ms(packed: bytes) -> int:
    return _uint64_at(packed, _tags_start(packed[FLAGS]) - _RARE_BYTES)


def received(block: bytes, start: int, end: int, sent_at: int, now: int) -> Packed:
    """Checks the entry `block[start:end]` from another node, and returns it with its times on this clock.

    The sender's clock showed `sent_at` when this one showed `now`. Raises ValueError unless `pack` could have
    written the entry, because all other functions here trust their input.
    """
    if end - start < _HEADER_SIZE:
        raise ValueError("its header is cut off")
    flags = block[start + FLAGS]
    kept_ms = _checked_head(block, start, end).kept_ms if flags else 0
    dies: int = read_i64_be(block, start)
    created: int = read_i64_be(block, start + _CREATED_START)
    if dies < -1 or dies - kept_ms - sent_at > MAX_DURATION_MS or sent_at - created > MAX_DURATION_MS:
        raise ValueError(f"its age and time to live must be at most {MAX_DURATION_MS} ms")
    if dies != -1:
        dies += now - sent_at
        if dies <= kept_ms:  # An expiry before this clock's origin must not become 0, which means never.
            dies = kept_ms + 1
    out = BytesWriter()
    write_i64_be(out, dies)
    write_i64_be(out, read_i64_be(block, start + _VERSION_START))
    write_i64_be(out, now - sent_at + created if created < sent_at else now)
    header = out.getvalue()
    if end - start < _SLICED_BYTES:
        return Packed(header + block[start + FLAGS : end])
    return Packed(b"".join((header, memoryview(block)[start + FLAGS : end])))


def _checked_head(block: bytes, start: int, end: int) -> Entry:
    """Unpacks an untrusted entry with optional fields, without its value. Raises ValueError."""
    size = value_start(block[start : start + _OPTIONS_END]) if end - start >= _OPTIONS_END else 0
    if not _tags_start(block[start + FLAGS]) <= size <= end - start:
        raise ValueError("its optional fields are cut off")
    packed = Packed(block[start : start + size])
    head = unpack(packed)
    if max(head.kept_ms, head.load_ms, head.outlives_fields_ms) > MAX_DURATION_MS:
        raise ValueError(f"its durations must be at most {MAX_DURATION_MS} ms")
    if head.source_version >= head.version or pack(head)[FLAGS:] != packed[FLAGS:]:
        raise ValueError("its flags or its source version do not match its other fields")
    return head


def version_at(block: bytes, start: int) -> int:
    """Reads the version of the entry that begins at `start`."""
    return _uint64_at(block, start + _VERSION_START)


def version_of(packed: bytes) -> int:
    """Reads the entry's version without unpacking the rest."""
    return _uint64_at(packed, _VERSION_START)


def source_version_of(packed: bytes) -> int:
    """Returns the version that invalidations compare: `Entry.source_version`, or else the entry's own."""
    return _uint64_at(packed, _OPTIONS_END if packed[FLAGS] & _HAS_SOURCE_VERSION else _VERSION_START)


def created_at(packed: bytes) -> int:
    """Returns `Entry.created`."""
    return read_i64_be(packed, _CREATED_START)


def versions_of(entries: Sequence[bytes | None]) -> list[int]:
    """Returns the version of each entry, and 0 where there is none."""
    return [version_of(packed) if packed else 0 for packed in entries]


def plain_values(found: list[Packed | None]) -> list[bytes | None]:
    """Returns the value of each entry; None where it is missing, compressed or has optional fields."""
    return [packed[_HEADER_SIZE:] if packed and not packed[FLAGS] else None for packed in found]


def is_plain(packed: bytes) -> TypeGuard[Packed]:
    """Whether the entry has nothing but a value, a version and times. It is then fresh until it is dead."""
    return not packed[FLAGS]


def value_of(packed: Packed | None) -> bytes:
    """Reads the entry's value without unpacking the rest; empty if there is no entry."""
    return packed[value_start(packed) :] if packed else b""


def value_size(packed: bytes) -> int:
    """Returns the size of the entry's value in bytes, compressed or not, without copying it."""
    return len(packed) - value_start(packed)


def is_collection(packed: bytes) -> TypeGuard[Packed]:
    """Whether the entry's value is a collection. Collections are never compressed."""
    return packed[FLAGS] & _IS_COLLECTION > 0


def is_provisional(packed: bytes) -> bool:
    """Reads `Entry.provisional` without unpacking the rest."""
    return packed[FLAGS] & _IS_PROVISIONAL > 0


def is_lock(packed: bytes) -> bool:
    """Reads `Entry.is_lock` without unpacking the rest."""
    return _lock_mark(packed) == _LOCK


def may_be_lock(packed: bytes) -> bool:
    """Reads `Entry.may_be_lock` without unpacking the rest."""
    return _lock_mark(packed) == _POSSIBLE_LOCK


def _lock_mark(packed: bytes) -> int:
    if packed[FLAGS] & (_OUTLIVES_FIELDS | _IS_COLLECTION) != _OUTLIVES_FIELDS:
        return 0
    mark = _outlives_fields_ms(packed)
    return mark if mark in (_LOCK, _POSSIBLE_LOCK) else 0


def is_rate_limit(packed: bytes) -> bool:
    """Whether the entry's value is the state of a rate limit. That is too short to be compressed."""
    start = value_start(packed)
    return len(packed) - start == _RATE_LIMIT_BYTES and packed[start:].startswith(RATE_LIMIT_MAGIC)


def split_value(packed: Packed) -> tuple[Packed, memoryview]:
    """Returns the packed entry without its value, and a view of the value."""
    start = value_start(packed)
    return Packed(packed[:start]), memoryview(packed)[start:]


def is_compressed(packed: bytes) -> bool:
    """Whether the entry's value is compressed with a dictionary."""
    return packed[FLAGS] & _IS_COMPRESSED > 0


def value_start(packed: bytes) -> int:
    """Offset of the entry's value, compressed or not."""
    if not packed[FLAGS] & _HAS_OPTIONS:
        return _HEADER_SIZE
    # The last of the options is the size of the tags.
    return _OPTIONS_END + (packed[_OPTIONS_END - 2] << 8 | packed[_OPTIONS_END - 1])


def toggle_compression(packed: bytes, start: int, value: bytes) -> bytes:
    """Returns the entry with its compression flag flipped, and the bytes from `start` on replaced by
    `value`."""
    flags = packed[FLAGS] ^ _IS_COMPRESSED
    return b"".join((packed[:FLAGS], _FLAG_BYTES[flags], packed[FLAGS + 1 : start], value))


def is_absent(packed: bytes) -> bool:
    """Whether the entry records that the value does not exist (negative caching)."""
    return packed[FLAGS] & _IS_ABSENT > 0


def freshness(packed: bytes, now: int) -> Freshness:
    """Classifies an entry that the store still serves at `now`: fresh, stale, or kept only for failed
    loads."""
    if not packed[FLAGS] & _HAS_OPTIONS or never_dies(packed):
        return Freshness.FRESH
    expires = dead_at(packed) - _kept_ms(packed)
    if now < expires:
        return Freshness.FRESH
    stale_ms = _uint64_at(packed, _HEADER_SIZE)
    return Freshness.STALE if now < expires + stale_ms else Freshness.KEPT


def is_fresh_for_loads(packed: bytes, now: int, loads: float) -> bool:
    """Whether the entry stays fresh for more than `loads` times the duration of its last load.

    The entry must have optional fields. Returns False for collections and negative entries.
    """
    left = dead_at(packed) - _kept_ms(packed) - now
    return left > loads * load_ms_of(packed) and not packed[FLAGS] & (_IS_ABSENT | _IS_COLLECTION)


def ttl_of(packed: bytes, now: int) -> int:
    """Remaining time to live in ms; 0 if the entry never expires, and if it is stale."""
    expires = expires_at(packed)
    return expires - now if expires and expires > now else 0


def expires_at(packed: bytes) -> int:
    """Returns `Entry.expires`."""
    if never_dies(packed):
        return 0
    return dead_at(packed) - (_kept_ms(packed) if packed[FLAGS] & _HAS_OPTIONS else 0)


def load_ms_of(packed: bytes) -> int:
    """How long the writer took to load the value, in ms; 0 if unknown."""
    return _uint64_at(packed, _LOAD_MS_START) if packed[FLAGS] & _HAS_OPTIONS else 0


def dead_at(packed: bytes) -> int:
    """When the entry is no longer served at all, not even as stale, in ms; 2**64 - 1 for never."""
    return _uint64_at(packed, 0)


def shifted(packed: Packed, ms: int) -> Packed:
    """Shifts the entry's timestamps by `ms`, to convert them to a clock with a different origin.

    An end of life before the new clock's origin becomes 0.
    """
    dies, version, created, flags = _unpack_header(packed)
    header: bytes = _pack_header(dies if dies == _NEVER else max(0, dies + ms), version, created + ms, flags)
    # This copies the value once; slicing and adding would do it twice.
    return Packed(packed.replace(packed[:_HEADER_SIZE], header, 1))


def dead_before(time: int) -> bytes:
    """Returns a bound such that `packed < bound` exactly if the entry's life ends before `time`."""
    return _TIME.pack(time)


def tags_of(packed: bytes) -> tuple[str, ...]:
    end = value_start(packed)
    start = _tags_start(packed[FLAGS])
    return tuple(packed[start:end].decode().split("\0")) if end > start else ()


def _tags_start(flags: int) -> int:
    start = _OPTIONS_END + (_RARE_BYTES if flags & _HAS_SOURCE_VERSION else 0)
    return start + (_RARE_BYTES if flags & _OUTLIVES_FIELDS else 0)


def never_dies(packed: bytes) -> bool:
    return read_i64_be(packed, 0) == -1  # Unlike _NEVER, this fits a machine integer.


def _kept_ms(packed: bytes) -> int:
    """Returns `Entry.kept_ms` of an entry that has optional fields."""
    return max(_uint64_at(packed, _HEADER_SIZE), _uint64_at(packed, _STALE_IF_ERROR_START))


def _signed(number: int) -> int:
    """Returns the i64 that has the bits of this u64."""
    return number - (_NEVER + 1) if number >> 63 == 1 else number


def _uint64_at(packed: bytes, offset: int) -> int:
    number: int = read_i64_be(packed, offset)
    return number & _NEVER if number < 0 else number


ENTRY_OVERHEAD = {"lru": 50, "fifo": 50, "lfu": 50, "s3fifo": 60, "adaptive": 60}
"""Bytes that an entry costs in addition to the text of its key and its packed value, by policy.

They cover its share of a page, the holes between pages, the table, the policy and the expiry index, as
measured by benchmarks/store/memory.py in stores whose entries were replaced several times.
"""

LARGE_OVERHEAD: Final = 85
"""Additional cost in bytes of an entry that is too large for a page, and so needs its own object."""

TAG_OVERHEAD = 180
"""Bytes that a tag costs in addition to its text (which the index holds too), if no other entry has it."""


def contents_bytes(packed: bytes) -> int:
    """Returns the memory of the contents of a `LargeEntry`; 0 for any other entry."""
    size: int = 0 if type(packed) is bytes else packed.contents_bytes  # type: ignore[attr-defined]
    return size


def cost_in_bytes(policy: str) -> Callable[[str, bytes], int]:
    """Returns a function that computes the memory cost in bytes of a key and its entry under `policy`."""
    overhead = ENTRY_OVERHEAD[policy]

    def cost(key: str, packed: bytes) -> int:
        total = overhead + len(key.encode()) + len(packed)
        if len(packed) > SMALL_BYTES:
            total += LARGE_OVERHEAD
        if packed[FLAGS]:
            total += contents_bytes(packed)
            for tag in tags_of(packed):
                total += TAG_OVERHEAD + len(tag)
        return total

    return cost


def cost_of_one(_key: str, _packed: bytes) -> int:
    """Cost function of a store whose limit is a number of entries instead of bytes."""
    return 1
