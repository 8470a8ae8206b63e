"""Encodes and decodes the batches of replicated entries that nodes send to each other.

Plain entries are sent as columns, because one message object per entry would cost more than all the rest.
Entries that are stale or have optional fields are sent as one message each.
"""

from __future__ import annotations

import logging
from collections.abc import MutableMapping, Sequence

from zstandard import ZstdError

from cacheservice.errors import InvalidArgument, Unavailable
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.node.collections.edit import Patch
from cacheservice.node.operations import ABSENCE, CHECK, WRITE, Change, GroupMark
from cacheservice.node.outbox_records import REMOVAL
from cacheservice.server.codecs import decode, outbox_records
from cacheservice.server.codecs.columns import are_between, are_no_longer, are_plain, dictionaries_in, listed
from cacheservice.store import (
    CompressedEntry,
    Dictionary,
    Entry,
    Packed,
    created_at,
    dead_before,
    is_collection,
    pack_all_plain,
    pack_plain,
    ttl_of,
    unpack_all_plain,
    value_of,
    value_start,
)
from cacheservice.store.entry import FLAGS
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import peer_pb2
from cacheservice.wire.compressed import DICTIONARY_BYTES, MAX_DICTIONARIES, dictionary_number
from cacheservice.wire.flat import OTHER_COPY, PLAIN_COPY, FlatPeerRequest
from cacheservice.wire.format import parse_request, tag, varint

_log = logging.getLogger(__name__)


def size_of(batch: peer_pb2.Copies) -> int:
    """Returns the number of entries and tombstones in a replication batch."""
    return len(batch.keys) + len(batch.others)


def fill(
    message: peer_pb2.Copies, changes: Sequence[Change], now: int, views: list[memoryview] | None = None
) -> None:
    """Puts the changes into an empty message.

    The message should already be part of its request, because protobuf copies a message that is added later.
    If `views` is given, the values of plain entries are added to it and not to the message. The caller sends
    them with `values_in_parts`.
    """
    keys: list[str] = []
    versions: list[int] = []
    plain: list[Packed] = []
    other_positions: list[int] = []
    fresh = dead_before(now + 1)
    entries = Change.whole_entries(changes)
    for position, change in enumerate(changes):
        packed = entries[position]
        if packed is not None and packed >= fresh and not packed[FLAGS]:
            keys.append(change.key)
            versions.append(change.version)
            plain.append(packed)
        else:
            other_positions.append(position)
    if plain:
        _fill_columns(message, keys, versions, plain, now, views)
    if other_positions:
        message.other_positions.extend(other_positions)
        add = message.others.add
        for position in other_positions:
            _fill_entry(add(), changes[position], now)
    _fill_attachments(message, changes)


def _fill_attachments(message: peer_pb2.Copies, changes: Sequence[Change]) -> None:
    """Adds what travels with the entries: marks, groups, completion records, and records of the outbox."""
    has_completions = has_records = False
    for position, change in enumerate(changes):
        has_completions = has_completions or len(change.completions) > 0
        has_records = has_records or change.outbox_record is not None
        if change.replaces:
            message.replacing.append(position)
        if (group := change.group) is not None:
            if not position or changes[position - 1].group is not group:
                message.groups.add(
                    start=position, version=group.version, confirmed_below=group.confirmed_below
                )
            message.groups[-1].end = position + 1
    if has_completions:
        message.completions.extend([change.completions for change in changes])
    if has_records:
        outbox_records.fill(message.outbox_records, [change.outbox_record for change in changes])


def _fill_columns(
    message: peer_pb2.Copies,
    keys: list[str],
    versions: list[int],
    plain: list[Packed],
    now: int,
    views: list[memoryview] | None,
) -> None:
    if views is not None:
        views.extend([memoryview(packed)[value_start(packed) :] for packed in plain])
        plain = [Packed(packed[: value_start(packed)]) for packed in plain]
    values, created, expires = unpack_all_plain(plain)
    message.keys.extend(keys)
    message.versions.extend(versions)
    if views is None:
        message.values.extend(values)
    if any(expires):
        message.ttl_ms.extend([time - now if time else 0 for time in expires])
    if any(time < now for time in created):
        message.age_ms.extend([now - time if time < now else 0 for time in created])


def values_in_parts(values: list[memoryview]) -> list[bytes | memoryview]:
    """Returns a serialised request with only a column of values, which are not copied.

    Protobuf parses concatenated messages as one. It would copy each value four times to serialise it.
    """
    parts: list[bytes | memoryview] = []
    for value in values:
        parts.append(tag(peer_pb2.Copies.VALUES_FIELD_NUMBER) + varint(len(value)))
        parts.append(value)
    for field in (
        peer_pb2.ReplicateRequest.COPIES_FIELD_NUMBER,
        peer_pb2.PeerServiceExchangeRequest.REPLICATE_FIELD_NUMBER,
    ):
        parts.insert(0, tag(field) + varint(sum(map(len, parts))))
    return parts


def from_proto(batch: peer_pb2.Copies, now: int, bounds: decode.Bounds) -> list[Change | None]:
    """Decodes the changes in order, with None for each one that violates a limit and is therefore rejected.

    Raises InvalidArgument if the columns do not match each other.
    """
    changes = _entries_from_proto(batch, now, bounds)
    completions: list[bytes] = listed(batch.completions)
    if completions and len(completions) != len(changes):
        raise InvalidArgument.of("copies.completions", f"none, or {len(changes)}", str(len(completions)))
    for row, sent in enumerate(completions):
        change = changes[row]
        if change is not None:
            change.completions = sent
    if batch.HasField("outbox_records"):
        keys = ["" if change is None else change.key for change in changes]
        for position, carried in enumerate(outbox_records.from_proto(batch.outbox_records, keys, REMOVAL)):
            change = changes[position]
            if change is not None:
                change.outbox_record = carried
    for position in listed(batch.replacing):
        if position >= len(changes):
            raise InvalidArgument.of("copies.replacing", f"below {len(changes)}", str(position))
        change = changes[position]
        if change is not None:
            change.replaces = True
    if batch.groups:
        _mark_groups(changes, listed(batch.groups))
    return changes


def to_flat(change: Change, now: int) -> FlatPeerRequest | None:
    """Encodes a change that travels alone. Returns None if it has a part that only `fill` can encode."""
    if change.replaces or change.group is not None:
        return None
    if change.outbox_record is not None or change.compressed is not None:
        return None
    packed = change.packed if change.patch is None else None
    if packed is not None and not packed[FLAGS] and packed >= dead_before(now + 1):
        request = FlatPeerRequest(PLAIN_COPY, change.key, value_of(packed), ttl_of(packed, now))
        request.version, request.age_ms = change.version, max(0, now - created_at(packed))
    else:
        entry = peer_pb2.ReplicaEntry()
        _fill_entry(entry, change, now)
        request = FlatPeerRequest(OTHER_COPY, "", entry.SerializeToString())
    request.completions = change.completions
    return request


def from_flat(request: FlatPeerRequest, now: int, bounds: decode.Bounds) -> Change | None:
    """Decodes a flat change. Returns None if it violates a limit; raises InvalidArgument if malformed."""
    version, ttl_ms = request.version, request.ttl_ms
    change: Change | None
    if (
        request.kind == PLAIN_COPY
        and are_plain([request.key])
        and len(request.value) <= bounds.max_value_bytes
        and 1 <= version <= decode.MAX_VERSION
        and max(ttl_ms, request.age_ms) <= decode.MAX_AGE_MS
    ):
        packed = pack_plain(request.value, version, now - request.age_ms, now + ttl_ms if ttl_ms else 0)
        change = Change(request.key, version, packed)
    else:
        change = _checked(entry_in(request), now, bounds)
    if change is not None:
        change.completions = request.completions
    return change


def entry_in(request: FlatPeerRequest) -> peer_pb2.ReplicaEntry:
    """Returns the entry of a flat copy as a message. Raises InvalidArgument if it is malformed."""
    if request.kind == PLAIN_COPY:
        return _row(request.key, request.version, request.value, request.ttl_ms, request.age_ms)
    entry: peer_pb2.ReplicaEntry = parse_request(peer_pb2.ReplicaEntry.FromString, request.value)
    return entry


def _mark_groups(changes: list[Change | None], groups: list[peer_pb2.CopyGroup]) -> None:
    """Marks the changes of each group, or rejects them all if one is rejected."""
    end = 0
    for group in groups:
        if not end <= group.start < group.end <= len(changes):
            bound = f"ascending ranges within 0 to {len(changes)}"
            raise InvalidArgument.of("copies.groups", bound, f"{group.start} to {group.end}")
        start, end, mark = group.start, group.end, GroupMark(group.version, group.confirmed_below)
        valid = [change for change in changes[start:end] if change is not None]
        for change in valid:
            change.group = mark
        if len(valid) < end - start:
            changes[start:end] = [None] * (end - start)


def rejected(batch: peer_pb2.Copies, changes: Sequence[Change | None]) -> dict[int, tuple[str, int]]:
    """Returns, by position, the key and version of each entry decoded as None, if these two are valid."""
    others = dict(zip(batch.other_positions, batch.others, strict=True))
    plain = iter(zip(batch.keys, batch.versions, strict=True))
    found: dict[int, tuple[str, int]] = {}
    for position, change in enumerate(changes):
        other = others.get(position)
        key, version = (
            next(plain) if other is None else (other.key, other.collection.version or other.version)
        )
        if change is None and 0 < len(key) <= MAX_KEY_BYTES and 0 < version <= decode.MAX_VERSION:
            found[position] = key, version
    return found


def _entries_from_proto(batch: peer_pb2.Copies, now: int, bounds: decode.Bounds) -> list[Change | None]:
    changes = _columns_from_proto(batch, now, bounds)
    positions, entries = listed(batch.other_positions), listed(batch.others)
    if not (positions or entries):
        return changes
    size = len(changes) + len(entries)
    if len(positions) != len(entries) or len({at for at in positions if at < size}) != len(positions):
        bound = f"{len(entries)} positions, from 0 to {size - 1}"
        raise InvalidArgument.of("copies.other_positions", bound, str(positions[:10]))
    others = {position: entries[row] for row, position in enumerate(positions)}
    plain = iter(changes)
    return [
        _checked(others[position], now, bounds) if position in others else next(plain)
        for position in range(size)
    ]


def _columns_from_proto(batch: peer_pb2.Copies, now: int, bounds: decode.Bounds) -> list[Change | None]:
    keys, versions, values = listed(batch.keys), listed(batch.versions), listed(batch.values)
    ttl_ms = listed(batch.ttl_ms) or [0] * len(keys)
    age_ms = listed(batch.age_ms) or [0] * len(keys)
    _check_length("versions", len(versions), len(keys))
    _check_length("values", len(values), len(keys))
    _check_length("ttl_ms", len(ttl_ms), len(keys))
    _check_length("age_ms", len(age_ms), len(keys))
    if not keys:
        return []
    if not (
        are_plain(keys)
        and are_no_longer(values, bounds.max_value_bytes)
        and are_between(versions, 1, decode.MAX_VERSION)
        and are_between(ttl_ms, 0, decode.MAX_AGE_MS)
        and are_between(age_ms, 0, decode.MAX_AGE_MS)
    ):
        rows = zip(keys, versions, values, ttl_ms, age_ms, strict=True)
        return [_checked(_row(*row), now, bounds) for row in rows]
    created = [now - age for age in age_ms]
    expires = [now + ttl if ttl else 0 for ttl in ttl_ms]
    entries = pack_all_plain(values, versions, created, expires)
    return [Change(key, versions[row], entries[row]) for row, key in enumerate(keys)]


def _check_length(field: str, length: int, keys: int) -> None:
    if length != keys:
        raise InvalidArgument.of(f"copies.{field}", f"as many as keys, {keys}", str(length))


def _row(key: str, version: int, value: bytes, ttl_ms: int, age_ms: int) -> peer_pb2.ReplicaEntry:
    return peer_pb2.ReplicaEntry(key=key, version=version, value=value, ttl_ms=ttl_ms, age_ms=age_ms)


def _checked(replica: peer_pb2.ReplicaEntry, now: int, bounds: decode.Bounds) -> Change | None:
    try:
        decode.replica(replica, bounds)
    except InvalidArgument as error:
        _log.warning("rejected a replicated entry: %s", error)
        return None
    return _entry_from_proto(replica, now)


def _fill_entry(message: peer_pb2.ReplicaEntry, change: Change, now: int) -> None:
    """Encodes a change into an empty message. Skips defaults, since setting any field takes time."""
    message.key = change.key
    entry = change.entry
    if entry is None:
        message.version, message.removed = change.version, True
        if change.kind != WRITE:
            message.is_absence, message.is_check = change.kind == ABSENCE, change.kind == CHECK
        return
    if entry.collection:
        _fill_collection(message.collection, change, entry.value)
    elif change.patch is not None:
        _fill_collection(message.collection, change, b"")
        message.collection.is_value = True
    else:
        message.version, message.value = change.version, entry.value
    if entry.expires:
        message.ttl_ms, message.stale = max(0, entry.expires - now), entry.expires <= now
    if entry.stale_ms or entry.stale_if_error_ms:
        message.stale_ms = _remaining_ms(entry, entry.stale_ms, now)
        message.stale_if_error_ms = _remaining_ms(entry, entry.stale_if_error_ms, now)
    if entry.absent or entry.load_ms:
        message.absent, message.load_ms = entry.absent, entry.load_ms
    if entry.provisional:
        message.provisional = True
    if entry.source_version:
        message.source_version = entry.source_version
    if entry.created < now:
        message.age_ms = now - entry.created
    if entry.tags:
        message.tags.extend(entry.tags)


def _fill_collection(message: peer_pb2.CollectionCopy, change: Change, value: bytes) -> None:
    message.version = change.version
    if change.patch is None:
        message.value = value
        return
    patch = message.patch
    patch.base_version = change.patch.base
    patch.starts.extend([start for start, _ in change.patch.spans])
    patch.ends.extend([end for _, end in change.patch.spans])
    patch.inserts.extend(change.patch.inserts)


def _remaining_ms(entry: Entry, past_expiry_ms: int, now: int) -> int:
    """Returns how much is left of a period that begins when the entry expires."""
    return past_expiry_ms if entry.is_fresh(now) else max(0, entry.expires + past_expiry_ms - now)


def _entry_from_proto(replica: peer_pb2.ReplicaEntry, now: int) -> Change:
    if replica.removed:
        kind = CHECK if replica.is_check else ABSENCE if replica.is_absence else WRITE
        return Change(replica.key, replica.version, None, kind=kind)
    is_collection = replica.HasField("collection")
    sent = replica.collection if is_collection else replica
    entry = Entry(
        sent.value,
        sent.version,
        created=now - replica.age_ms,
        expires=now + replica.ttl_ms if replica.ttl_ms or replica.stale else 0,
        stale_ms=replica.stale_ms,
        load_ms=replica.load_ms,
        tags=tuple(listed(replica.tags)),
        stale_if_error_ms=replica.stale_if_error_ms,
        absent=replica.absent,
        provisional=replica.provisional,
        source_version=replica.source_version,
        collection=is_collection and not replica.collection.is_value,
    )
    change = Change.of(replica.key, entry)
    if is_collection and replica.collection.HasField("patch"):
        patch = replica.collection.patch
        spans = list(zip(listed(patch.starts), listed(patch.ends), strict=True))
        change.patch = Patch(patch.base_version, spans, listed(patch.inserts))
    return change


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
                sent[position] = Change(
                    change.key,
                    change.version,
                    stored.as_sent(),
                    completions=change.completions,
                    group=change.group,
                    outbox_record=change.outbox_record,
                    replaces=change.replaces,
                )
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
        return Change(
            change.key,
            change.version,
            stored,
            completions=change.completions,
            group=change.group,
            outbox_record=change.outbox_record,
            replaces=change.replaces,
        )
