"""Converts the pages of scans.

Protobuf takes longer to add a message and set its fields than a node takes to find the entry. So the fields
that most entries have are written in the wire format, and parsed for many entries at once.
"""

from typing import Final

from librt.strings import BytesWriter

from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.collections.encoding import count_in, is_large, kind_at
from cacheservice.node.collections.stored import own_expiry, start_of
from cacheservice.node.export.entries import EntryPage, Keys, Listed
from cacheservice.node.shard.compression import size_of
from cacheservice.store import CompressedEntry, Packed, contents_bytes, unpack
from cacheservice.store.entry import (
    FLAGS,
    created_at,
    toggle_compression,
    ttl_of,
    value_size,
    value_start,
    version_of,
)
from cacheservice.wire.format import tag, write_delimited, write_seconds, write_varint

_STEP_BYTES: Final = 128 * 1024
_ENTRY_BYTES: Final = 768
"""Cost of writing an entry, expressed in bytes of _STEP_BYTES."""
_REST_BYTES: Final = 2 * 1024
"""Further cost of an entry that needs `_set_rest`."""
_WRITTEN_BYTES: Final = 4 * 1024
"""Size of an entry from which its value is given to protobuf directly, which saves copies."""
_KEYS_PER_STEP: Final = 256

_VARINT: Final = 0
_DOUBLE: Final = 1
_TEXT: Final = 2


def _tag_of(name: str, wire_type: int) -> int:
    number: int = driver_pb2.EntryInfo.DESCRIPTOR.fields_by_name[name].number
    return number << 3 | wire_type


_ENTRIES: Final = tag(driver_pb2.ScanResponse.ENTRIES_FIELD_NUMBER)
_KEY: Final = _tag_of("key", _TEXT)
_COLLECTION: Final = _tag_of("collection", _TEXT)
_VALUE: Final = _tag_of("value", _TEXT)
_VALUE_BYTES: Final = _tag_of("value_bytes", _VARINT)
_HELD_BYTES: Final = _tag_of("held_bytes", _VARINT)
_VERSION: Final = _tag_of("version", _VARINT)
_AGE: Final = _tag_of("age_seconds", _DOUBLE)
_TTL: Final = _tag_of("ttl_seconds", _DOUBLE)


def add_entries(response: driver_pb2.ScanResponse, page: EntryPage) -> bool:
    """Adds the next few entries of the page to the response. Returns whether any are left."""
    out, room = BytesWriter(), _STEP_BYTES
    row: int = len(response.entries)
    incomplete: list[int] = []
    while row < page.rows and room > 0:
        listed = page.entries[row]
        stored = listed.stored
        is_complete = not stored[FLAGS] and not (page.with_values and len(stored) >= _WRITTEN_BYTES)
        _write_entry(out, listed, page.with_values and is_complete)
        room -= _ENTRY_BYTES + (size_of(stored) if page.with_values else 0)
        if not is_complete:
            incomplete.append(row)
            room -= _REST_BYTES + (0 if page.with_values else len(stored))
        row += 1
    response.MergeFromString(out.getvalue())
    for each in incomplete:
        _set_rest(response.entries[each], page.entries[each], page.with_values)
    return row < page.rows


def _write_entry(out: BytesWriter, listed: Listed, with_value: bool) -> None:
    stored, start = listed.stored, _begin_entry(out, listed.key)
    write_varint(out, _VALUE_BYTES, size_of(stored) - value_start(stored))
    write_varint(out, _HELD_BYTES, value_size(stored) + contents_bytes(stored))
    write_varint(out, _VERSION, version_of(stored))
    write_seconds(out, _AGE, max(0, listed.now - created_at(stored)))
    write_seconds(out, _TTL, ttl_of(stored, listed.now))
    if with_value:
        write_delimited(out, _VALUE, stored[value_start(stored) :])
    _end_entry(out, start)


def _set_rest(info: driver_pb2.EntryInfo, listed: Listed, with_value: bool) -> None:
    """Sets the fields that few entries have, and corrects those that differ for a collection."""
    held, now = listed.held, listed.now
    if not isinstance(held, CompressedEntry):
        entry = unpack(held)
    elif with_value:
        entry = unpack(held.decompressed())
    else:
        entry = unpack(Packed(toggle_compression(listed.stored, value_start(listed.stored), b"")))
    value = entry.value
    if entry.collection:
        value = value[start_of(value, 0) :]
        info.collection = kind_at(value, 0)
        info.element_count = count_in(value, 0)
        info.value_bytes = info.held_bytes if is_large(value, 0) else len(value)
        info.ttl_seconds = max(0, own_expiry(entry) - now) / 1_000
    if with_value:
        info.value = value
    if entry.tags:
        info.tags.extend(entry.tags)
    if entry.stale_ms or entry.stale_if_error_ms or entry.load_ms or entry.absent:
        info.stale_seconds = entry.stale_ms / 1_000
        info.stale_if_error_seconds = entry.stale_if_error_ms / 1_000
        info.load_seconds = entry.load_ms / 1_000
        info.absent = entry.absent
    if entry.is_lock:
        info.is_lock = True
    if 0 < entry.expires <= now:
        info.expired_seconds = max(1, now - entry.expires) / 1_000


def add_keys(response: driver_pb2.ScanResponse, found: Keys) -> bool:
    """Adds the next few keys to the response, with the kinds of collections. Returns whether any are left."""
    out = BytesWriter()
    first: int = len(response.entries)
    for key in found.keys[first : first + _KEYS_PER_STEP]:
        start = _begin_entry(out, key)
        if found.kinds and key in found.kinds:
            write_delimited(out, _COLLECTION, found.kinds[key].encode())
        _end_entry(out, start)
    response.MergeFromString(out.getvalue())
    return first + _KEYS_PER_STEP < len(found.keys)


def take_keys(response: driver_pb2.ScanResponse, found: Keys) -> bool:
    """The inverse of `add_keys`."""
    first = len(found.keys)
    for entry in response.entries[first : first + _KEYS_PER_STEP]:
        found.add(entry.key, entry.collection or "value")
    return len(found.keys) < len(response.entries)


def _begin_entry(out: BytesWriter, key: str) -> int:
    """Leaves three bytes for the entry's length, and returns the offset after them."""
    out.write(_ENTRIES)
    out.write(b"\0\0\0")
    start = len(out)
    write_delimited(out, _KEY, key.encode())
    return start


def _end_entry(out: BytesWriter, start: int) -> None:
    size = len(out) - start  # A varint may be padded with zeros.
    out[start - 3] = size & 0x7F | 0x80
    out[start - 2] = size >> 7 & 0x7F | 0x80
    out[start - 1] = size >> 14
