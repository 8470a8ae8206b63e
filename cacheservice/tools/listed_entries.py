"""Turns an entry that a scan has listed into the write that stores it again, for backups and imports."""

from __future__ import annotations

from typing import Final

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.v1.cache_pb2 import LOCK_KIND_BEST_EFFORT

_SHARED_FIELDS: Final = [
    field.name
    for field in pb.EntryInfo.DESCRIPTOR.fields
    if field.name in pb.SetRequest.DESCRIPTOR.fields_by_name and field.name != "collection"
]


def write_of(entry: pb.EntryInfo) -> pb.SetRequest:
    """Copies the fields that both messages have. The caller adds a condition, and corrects the times."""
    fields = {name: getattr(entry, name) for name in _SHARED_FIELDS}
    if entry.is_lock and entry.ttl_seconds:  # It gets no new holder, so it needs no majority.
        fields.update(lock=LOCK_KIND_BEST_EFFORT, exact_ttl=True)
    return pb.SetRequest(collection=bool(entry.collection), **fields)
