"""Encodes and decodes the changes that nodes send to each other for replication, handoff and repair.

An entry travels as the store packs it, so nothing here knows its fields. One change or many are one block:

1. the entries' LAYOUT (1 byte), the sender's clock (8 bytes), and the size of the notes (4 bytes);
2. a note for each change that is more than a whole entry: its position (4 bytes), a byte of the flags below,
   and the parts that they announce;
3. the keys and entries, as a snapshot has them (node/batches/rows.py). A deletion has an empty entry.

Numbers begin with their least significant byte. The receiver shifts the entries' times to its own clock.
"""

import logging
from collections.abc import MutableMapping, Sequence
from struct import Struct
from struct import error as StructError  # noqa: N812
from typing import Any, Final

from librt.strings import BytesWriter, read_i64_le, write_i32_le, write_i64_le
from zstandard import ZstdError

from cacheservice.errors import InvalidArgument, Unavailable
from cacheservice.limits import MAX_BATCH, MAX_KEY_BYTES
from cacheservice.node.batches.entry_block import EntryBlock
from cacheservice.node.batches.rows import read_head, size_at, write_head
from cacheservice.node.changes import ABSENCE, CHECK, WRITE, Change, GroupMark
from cacheservice.node.collections.edit import Patch
from cacheservice.node.collections.large import UnjoinedEntry, deltas_start
from cacheservice.node.collections.stored import MAX_IDS_BYTES, summary_start
from cacheservice.node.outbox_records import REMOVAL
from cacheservice.peer.v1 import peer_pb2
from cacheservice.peer.v1 import peer_pb2 as pb
from cacheservice.server.codecs import decode, outbox_records
from cacheservice.server.codecs.columns import dictionaries_in, listed
from cacheservice.server.codecs.peer_rows import write_sized
from cacheservice.store import (
    CompressedEntry,
    Dictionary,
    Packed,
    is_collection,
    tags_of,
    value_size,
    value_start,
)
from cacheservice.store.compressed import DICTIONARY_BYTES, MAX_DICTIONARIES, dictionary_number
from cacheservice.store.entry import FLAGS, LAYOUT, received, version_at
from cacheservice.wire.flat import PEER_COPY, FlatPeerRequest, read_peer_request
from cacheservice.wire.format import (
    MAX_MESSAGE_FIELDS,
    VIEW_BYTES,
    FieldCounter,
    ViewedMessage,
    parse_request,
    tag,
    trailing_field,
    varint,
)

_log = logging.getLogger(__name__)

_NO_ENTRY: Final = 1
_HAS_COMPLETIONS: Final = 2
_HAS_PATCH: Final = 4
_BEGINS_GROUP: Final = 8
_CONTINUES_GROUP: Final = 16
_REPLACES: Final = 32
_ALL_FLAGS: Final = 63

_VIEWED_BYTES: Final = 256 * 1024
"""Size of an entry from which its deltas are not copied. All that precedes them is shorter."""
_NOTES_START: Final = 13
_LONE_KEY_START: Final = 29
"""Where the key begins in a block of one entry without a note. Its two sizes and the entry's precede it."""
_ONE_ROW: Final = 1 << 32
"""No bytes of notes and one row, as one number."""
_KIND_AND_VERSION: Final = Struct("<BQ")
_PATCH: Final = Struct("<QI")
"""The base version, and the number of spans. Each has its start, its end, and its insert after its size."""
_GROUP: Final = Struct("<QQ")
_FORWARD_PATH: Final[list[int]] = [peer_pb2.PeerServiceExchangeRequest.FORWARD_FIELD_NUMBER]
_BLOCK_PATH: Final[list[int]] = [
    peer_pb2.PeerServiceExchangeRequest.REPLICATE_FIELD_NUMBER,
    peer_pb2.ReplicateRequest.COPIES_FIELD_NUMBER,
    peer_pb2.Copies.BLOCK_FIELD_NUMBER,
]


def fill(
    message: peer_pb2.Copies,
    changes: Sequence[Change],
    now: int,
    parts: list[bytes | memoryview] | None = None,
) -> None:
    """Puts the changes into an empty message.

    The message should already be part of its request, because protobuf copies a message that is added later.
    If `parts` is given, the block is added to it and not to the message. The caller sends it with `in_parts`.
    """
    if parts is None:
        message.block = b"".join(_block(changes, now))
    else:
        parts.extend(_block(changes, now))
    if any(change.outbox_record is not None for change in changes):
        outbox_records.fill(message.outbox_records, [change.outbox_record for change in changes])


def in_parts(block: list[bytes | memoryview]) -> list[bytes | memoryview]:
    """Returns a serialised request with only the block, whose entries are not copied.

    Protobuf parses concatenated messages as one. It would copy each entry four times to serialise it.
    """
    head, size = b"", sum(map(len, block))
    for field in reversed(_BLOCK_PATH):
        head = tag(field) + varint(len(head) + size) + head
    return [head, *block]


def read_request(message: bytes) -> Any:
    """Reads a flat request, or a large one that ends with a block or forwarded operations; otherwise None.

    That end stays in the message for `block_of` or `take_forward`, because protobuf would keep a copy.
    """
    if len(message) >= VIEW_BYTES:
        if (found := trailing_field(message, _BLOCK_PATH)) is not None:
            return _with_trailer(message, "replicate", found[0], found[1])
        if (found := trailing_field(message, _FORWARD_PATH)) is not None:
            fields = FieldCounter(peer_pb2.PeerServiceExchangeRequest.DESCRIPTOR, message)
            while not fields.step():
                pass
            return _with_trailer(message, "forward", found[0], found[1])
    return read_peer_request(message)


def _with_trailer(message: bytes, call: str, end: int, start: int) -> ViewedMessage:
    request = parse_request(peer_pb2.PeerServiceExchangeRequest.FromString, message[:end])
    getattr(request, call).SetInParent()
    return ViewedMessage(request, "trailer", memoryview(message)[start:])


def block_of(batch: peer_pb2.Copies, request: Any) -> tuple[bytes, int]:
    """Returns bytes that end with the block of the request's `batch`, and the offset of the block."""
    if isinstance(request, ViewedMessage):
        view: Any = request.view
        return view.obj, len(view.obj) - len(view)
    return batch.block, 0


def release_block(request: Any) -> None:
    """Frees the message of a large block, after which `block_of` fails."""
    if isinstance(request, ViewedMessage):
        request.view.release()


def to_flat(changes: list[Change], now: int) -> FlatPeerRequest | None:
    """Encodes changes without protobuf. Returns None if any needs more than a block."""
    for change in changes:
        if change.outbox_record is not None or change.compressed is not None:
            return None
    block = _lone_block(changes[0], now) if len(changes) == 1 else None
    return FlatPeerRequest(PEER_COPY, "", block or b"".join(_block(changes, now)))


def _lone_block(change: Change, now: int) -> bytes | None:
    """Returns what `_block` would for one change, without its lists; None if the change needs a note."""
    packed = change.packed
    if packed is None or change.group is not None or _flags(change):
        return None
    key, head = change.key.encode(), BytesWriter()
    head.append(LAYOUT)
    write_i64_le(head, now)
    write_i64_le(head, _ONE_ROW)
    write_i32_le(head, len(key))
    write_i32_le(head, len(change.key))
    write_i32_le(head, len(packed))
    head.write(key)
    return head.getvalue() + packed


def _flags(change: Change) -> int:
    """Returns the flags of a change's note, except for those of its entry and its group."""
    flags = (_HAS_COMPLETIONS if change.completions else 0) | (_REPLACES if change.replaces else 0)
    return flags if change.patch is None else flags | _HAS_PATCH


def _block(changes: Sequence[Change], now: int) -> list[bytes | memoryview]:
    """Returns a block in parts: all that precedes the entries, and then each entry."""
    keys: list[str] = []
    sizes: list[int] = []
    entries: list[bytes | memoryview] = []
    notes = BytesWriter()
    group: GroupMark | None = None
    for change in changes:
        flags = _flags(change)
        if (unjoined := change.unjoined) is not None:
            entries.extend(unjoined.parts)
            sizes.append(unjoined.size)
        elif (packed := change.packed) is not None:
            entries.append(packed)
            sizes.append(len(packed))
        else:
            flags |= _NO_ENTRY
            sizes.append(0)
        if change.group is not None:
            flags |= _CONTINUES_GROUP if change.group is group else _BEGINS_GROUP
        group = change.group
        if flags:
            _write_note(notes, len(keys), flags, change)
        keys.append(change.key)
    entries.insert(0, _head(now, notes.getvalue(), keys, sizes))
    return entries


def _head(now: int, notes: bytes, keys: list[str], sizes: list[int]) -> bytes:
    head = BytesWriter()
    head.append(LAYOUT)
    write_i64_le(head, now)
    write_sized(head, notes)
    write_head(head, keys, sizes)
    return head.getvalue()


def fill_entries(message: peer_pb2.Copies, block: EntryBlock, now: int) -> None:
    """Like `fill`, but creates no `Change`."""
    head = _head(now, b"", block.keys, [len(each) for each in block.entries])
    message.block = b"".join([head, *block.entries])


def entries_in(message: peer_pb2.Copies, now: int, bounds: decode.Bounds) -> EntryBlock | None:
    """The reverse of `fill_entries`. Returns None if `from_proto` has more to decode or to reject."""
    block: bytes = message.block
    try:
        has_more = size_at(block, _NOTES_START - 4) > 0 or message.HasField("outbox_records")
        if has_more or block[0] != LAYOUT or size_at(block, _NOTES_START) > MAX_BATCH:
            return None
        sent_at: int = read_i64_le(block, 1)
        keys, offsets = read_head(block, _NOTES_START)
        versions: list[int] = []
        entries: list[Packed] = []
        for row, key in enumerate(keys):
            versions.append(_version(block, offsets[row], offsets[row + 1]))
            _check_identity(key, versions[row])
            entries.append(_entry(block, offsets[row], offsets[row + 1], sent_at, now, bounds))
    except InvalidArgument, ValueError, IndexError:
        return None
    return EntryBlock(keys, versions, entries)


def _write_note(out: BytesWriter, position: int, flags: int, change: Change) -> None:
    write_i32_le(out, position)
    out.append(flags)
    if flags & _NO_ENTRY:
        out.write(_KIND_AND_VERSION.pack(change.kind, change.version))
    if flags & _HAS_COMPLETIONS:
        write_sized(out, change.completions)
    if (patch := change.patch) is not None:
        out.write(_PATCH.pack(patch.base, len(patch.spans)))
        for index, (start, end) in enumerate(patch.spans):
            write_i32_le(out, start)
            write_i32_le(out, end)
            write_sized(out, patch.inserts[index])
    if (group := change.group) is not None and flags & _BEGINS_GROUP:
        out.write(_GROUP.pack(group.version, group.confirmed_below))


def from_proto(
    batch: peer_pb2.Copies, now: int, bounds: decode.Bounds, request: Any = None
) -> list[Change | None]:
    """The reverse of `fill`; see `from_block` and `block_of`."""
    block, start = block_of(batch, request)
    changes = from_block(block, now, bounds, start) if block else []
    if batch.HasField("outbox_records"):
        keys = ["" if change is None else change.key for change in changes]
        for position, carried in enumerate(outbox_records.from_proto(batch.outbox_records, keys, REMOVAL)):
            change = changes[position]
            if change is not None:
                change.outbox_record = carried
    return changes


def from_block(block: bytes, now: int, bounds: decode.Bounds, start: int = 0) -> list[Change | None]:
    """Decodes the changes in order, with None for each that is invalid, and for the rest of its group.

    Raises InvalidArgument if the block as a whole is malformed, or has another layout.
    """
    changes, offsets = _without_entries(block, start)
    sent_at: int = read_i64_le(block, start + 1)
    valid: list[Change | None] = []
    broken: list[GroupMark] = []
    for row, change in enumerate(changes):
        try:
            _check_identity(change.key, change.version)
            at, end = offsets[row], offsets[row + 1]
            is_long = _VIEWED_BYTES <= end - at <= bounds.max_value_bytes and change.patch is None
            if is_long and (unjoined := _with_viewed_deltas(block, at, end, sent_at, now)) is not None:
                _check_limits(unjoined.head, bounds)
                change.set_entry(unjoined)
            elif at < end:
                change.set_entry(_entry(block, at, end, sent_at, now, bounds))
            valid.append(change)
        except (InvalidArgument, ValueError) as error:
            _log.warning("rejected a replicated entry: %s", error)
            valid.append(None)
            if change.group is not None:
                broken.append(change.group)
    if not broken:
        return valid
    groups = set(broken)
    return [None if change.group in groups else valid[row] for row, change in enumerate(changes)]


def _with_viewed_deltas(block: bytes, at: int, end: int, sent_at: int, now: int) -> UnjoinedEntry | None:
    """Like `received`, but leaves a large collection's deltas in the block. None for any other entry."""
    if not is_collection(block[at : at + FLAGS + 1]):
        return None
    head = received(block, at, at + _VIEWED_BYTES, sent_at, now)
    start = summary_start(head)
    size = deltas_start(head, start) if start else 0
    return UnjoinedEntry([head[:size], memoryview(block)[at + size : end]]) if size else None


def rejected(block: bytes, changes: Sequence[Change | None], start: int = 0) -> dict[int, tuple[str, int]]:
    """Returns, by position, the key and version of each change decoded as None, if these two are valid."""
    return {
        row: (sent.key, sent.version)
        for row, sent in enumerate(_without_entries(block, start)[0])
        if changes[row] is None
        and 0 < len(sent.key) <= MAX_KEY_BYTES
        and 0 < sent.version <= decode.MAX_VERSION
    }


def _version(block: bytes, start: int, end: int) -> int:
    return version_at(block, start) if end - start > FLAGS else 0


def _check_identity(key: str, version: int) -> None:
    decode.key_(key)
    if not 1 <= version <= decode.MAX_VERSION:
        raise ValueError(f"its version must be 1 to {decode.MAX_VERSION}")


def _entry(block: bytes, start: int, end: int, sent_at: int, now: int, bounds: decode.Bounds) -> Packed:
    packed = received(block, start, end, sent_at, now)
    if packed[FLAGS] or len(packed) > bounds.max_value_bytes:
        _check_limits(packed, bounds)
    return packed


def _check_limits(packed: Packed, bounds: decode.Bounds) -> None:
    """Checks an entry against the same limits as a client's write."""
    if value_size(packed) > bounds.max_value_bytes + (MAX_IDS_BYTES if is_collection(packed) else 0):
        raise ValueError(f"its value must have at most {bounds.max_value_bytes} bytes")
    decode.tags(tags_of(packed))


def _without_entries(block: bytes, start: int) -> tuple[list[Change], list[int]]:
    """Returns the changes of a block without their entries, and the offsets of those."""
    try:
        if block[start] != LAYOUT:
            raise ValueError(f"layout {block[start]}")
        if not start and len(block) > _LONE_KEY_START and read_i64_le(block, _NOTES_START - 4) == _ONE_ROW:
            characters, size = size_at(block, _LONE_KEY_START - 8), size_at(block, _LONE_KEY_START - 4)
            at = _LONE_KEY_START + size_at(block, _LONE_KEY_START - 12)
            key = block[_LONE_KEY_START:at].decode()
            if len(key) == characters and FLAGS < size == len(block) - at:
                return [Change(key, version_at(block, at), None)], [at, len(block)]
        notes_start = start + _NOTES_START
        rows_start = notes_start + size_at(block, notes_start - 4)
        if size_at(block, rows_start) > MAX_BATCH:
            raise ValueError(f"{size_at(block, rows_start)} entries")
        keys, offsets = read_head(block, rows_start)
        changes = [
            Change(key, _version(block, offsets[row], offsets[row + 1]), None) for row, key in enumerate(keys)
        ]
        _read_notes(block, notes_start, rows_start, changes, offsets)
    except (ValueError, IndexError, StructError) as error:
        bound = f"a block of at most {MAX_BATCH} entries in layout {LAYOUT}"
        raise InvalidArgument.of("copies", bound, str(error)) from None
    return changes, offsets


def _read_notes(block: bytes, at: int, end: int, changes: list[Change], offsets: list[int]) -> None:
    previous, spans_left = -1, MAX_MESSAGE_FIELDS
    while at < end:
        row, flags = size_at(block, at), block[at + 4]
        change, is_empty = changes[row], offsets[row] == offsets[row + 1]
        if row <= previous or flags > _ALL_FLAGS or is_empty != (flags & _NO_ENTRY > 0):
            raise ValueError("a note that is out of order, or has wrong flags")
        at, previous = at + 5, row
        if is_empty:
            change.kind, change.version = _KIND_AND_VERSION.unpack_from(block, at)
            at += _KIND_AND_VERSION.size
            if change.kind not in (WRITE, ABSENCE, CHECK) or flags & _HAS_PATCH:
                raise ValueError("an unknown kind of change")
        if flags & _HAS_COMPLETIONS:
            change.completions, at = _read_sized(block, at)
        if flags & _HAS_PATCH:
            patch, at = _read_patch(block, at, spans_left)
            change.patch, spans_left = patch, spans_left - len(patch.spans)
        if flags & _BEGINS_GROUP:
            change.group = GroupMark(*_GROUP.unpack_from(block, at))
            at += _GROUP.size
        elif flags & _CONTINUES_GROUP:
            change.group = changes[row - 1].group
            if change.group is None:
                raise ValueError("a group without a beginning")
        change.replaces = flags & _REPLACES > 0
    if at != end:
        raise ValueError("a note that is cut off")


def _read_patch(block: bytes, at: int, max_spans: int) -> tuple[Patch, int]:
    """Returns a patch and its end. Its offsets are checked when it is applied."""
    base, count = _PATCH.unpack_from(block, at)
    if not 1 <= count <= max_spans:
        raise ValueError(f"a patch of {count} spans")
    at += _PATCH.size
    spans: list[tuple[int, int]] = []
    inserts: list[bytes] = []
    for _ in range(count):
        spans.append((size_at(block, at), size_at(block, at + 4)))
        insert, at = _read_sized(block, at + 8)
        inserts.append(insert)
    return Patch(base, spans, inserts), at


def _read_sized(block: bytes, at: int) -> tuple[bytes, int]:
    end = at + 4 + size_at(block, at)
    return block[at + 4 : end], end


class ReplicaCompressor:
    """Sends replicated values in their stored, compressed form, and each dictionary once per stream.

    It runs before `fill`, which treats a compressed value like any other.
    """

    def __init__(self) -> None:
        self._sent: dict[int, int] = {}
        """The ids of the dictionaries that the receiver has, by number."""

    def compress(self, changes: Sequence[Change], message: pb.CompressedValues) -> list[Change]:
        """Returns the changes with compressed values where available, and lists their positions in `message`.

        `message` must be the next one sent on the stream. It carries at most one new dictionary.
        """
        sent = list(changes)
        used: dict[int, int] = {}
        positions: list[int] = []
        has_room = True
        for position, change in enumerate(changes):
            stored = change.compressed
            if stored is None:
                continue
            number, dictionary = stored.number, stored.dictionary
            if number not in used:
                is_new = self._sent.get(number) != dictionary.id
                if is_new and not has_room:
                    continue
                message.dictionaries.append(_dictionary_to_proto(dictionary, number, is_new))
                used[number] = self._sent[number] = dictionary.id
                has_room = has_room and not is_new
            if used[number] == dictionary.id:
                sent[position] = change.with_entry(stored.as_sent())
                positions.append(position)
        message.positions.extend(positions)
        return sent


def _dictionary_to_proto(dictionary: Dictionary, number: int, is_new: bool) -> pb.Dictionary:
    message = pb.Dictionary(number=number, id=dictionary.id)
    if is_new:
        message.data = dictionary.data
        message.namespace = dictionary.namespace
        message.generation = dictionary.generation
    return message


class ReplicaDecompressor:
    """Decompresses the replicated values of one incoming stream. Streams share the `known` dictionaries."""

    def __init__(
        self, known: MutableMapping[tuple[int, str, int], Dictionary], max_value_bytes: int, max_bytes: int
    ) -> None:
        """`max_bytes` limits the total decompressed size of a request's values."""
        self._known = known
        self._max_value_bytes = max_value_bytes
        self._max_bytes = max_bytes
        self._received: dict[int, Dictionary] = {}
        """The dictionaries received on this stream, by the sender's number."""

    def decompress(self, changes: list[Change | None], message: pb.CompressedValues) -> None:
        """Decompresses the changes listed in `message` in place; a corrupt or oversized one becomes None.

        Raises InvalidArgument if the message violates a limit, and Unavailable if a request with a dictionary
        was refused before it got here. After any error, the sender sends its dictionaries again.
        """
        dictionaries = {each.number: self._dictionary(each) for each in dictionaries_in(message)}
        left = self._max_bytes
        for position in set(listed(message.positions)):
            if position >= len(changes):
                raise InvalidArgument.of("compressed.positions", f"below {len(changes)}", str(position))
            change = changes[position]
            if change is not None:
                changes[position] = change = self._decompressed(change, dictionaries)
                left -= 0 if change is None else change.size
            if left < 0:
                raise InvalidArgument.of(
                    "copies", f"at most {self._max_bytes} bytes when decompressed", "more"
                )

    def _dictionary(self, message: pb.Dictionary) -> Dictionary:
        number, data = message.number, message.data
        if number >= MAX_DICTIONARIES or len(data) > DICTIONARY_BYTES:
            bound = f"numbers below {MAX_DICTIONARIES}, and at most {DICTIONARY_BYTES} bytes"
            raise InvalidArgument.of("compressed.dictionaries", bound, f"{number}, {len(data)} bytes")
        if data:
            name = message.id, message.namespace, message.generation
            try:
                new = self._known.get(name) or Dictionary(data, number, message.namespace, message.generation)
            except ZstdError as error:
                raise InvalidArgument.of(
                    "compressed.dictionaries", "zstandard dictionaries", str(error)
                ) from None
            self._received[number] = self._known[new.id, new.namespace, new.generation] = new
        dictionary = self._received.get(number)
        if dictionary is None or dictionary.id != message.id:
            raise Unavailable(f"dictionary {message.id:x} was not received on this stream")
        return dictionary

    def _decompressed(self, change: Change, dictionaries: dict[int, Dictionary]) -> Change | None:
        packed = change.packed
        try:
            if packed is None or is_collection(packed):
                raise ValueError("it has no value")
            start = value_start(packed)
            compressed = packed[start:]
            dictionary = dictionaries[dictionary_number(compressed)]
            value = dictionary.decompressor.decompress_checked(compressed)
            if len(value) > self._max_value_bytes:
                raise ValueError(f"its value must have at most {self._max_value_bytes} bytes")
        except (ValueError, LookupError) as error:
            _log.warning("rejected a replicated entry that is compressed: %r", error)
            return None
        stored = CompressedEntry.of(Packed(packed[:start] + value), compressed, dictionary)
        return change.with_entry(stored)
