"""Turns an entry that a scan has listed into the write that stores it again, for backups and imports."""

from operator import attrgetter
from typing import Final

from cacheservice.driver.v1 import driver_pb2 as pb
from cacheservice.v1.cache_pb2 import LOCK_KIND_BEST_EFFORT

_SHARED_FIELDS: Final = [
    field.name
    for field in pb.EntryInfo.DESCRIPTOR.fields
    if field.name in pb.SetRequest.DESCRIPTOR.fields_by_name and field.name != "collection"
]
_values_of: Final = attrgetter(*_SHARED_FIELDS)


def write_of(entry: pb.EntryInfo) -> pb.SetRequest:
    """Copies the fields that both messages have, except defaults, which take as long to set as others.

    The caller adds a condition, and corrects the times.
    """
    fields = {name: value for name, value in zip(_SHARED_FIELDS, _values_of(entry), strict=True) if value}
    if entry.is_lock and entry.ttl_seconds:  # It gets no new holder, so it needs no majority.
        fields.update(lock=LOCK_KIND_BEST_EFFORT, exact_ttl=True)
    if entry.collection:
        fields["collection"] = True
    return pb.SetRequest(**fields)
