"""The short form in which files hold the range tombstones of tenants.

It is a tag that no entry has: the start of a filter, the true kind, the prefix and the tenant's mark. A node
without an index of tenants can hold any number of those, and applies none. It needs none after a rollback,
because the sweep records each key on the disk before the removal is confirmed. Where that is not so, in a
restore or for a sweep that outlasts its caller, the logs get the whole range tombstone.
"""

from typing import Final

from cacheservice.key_filters import of_tenant
from cacheservice.keys import RESERVED, TENANT_MARK
from cacheservice.node.tombstones.tenant_index import name_of
from cacheservice.node.tombstones.tombstones import RangeKind, RangeTombstone

_START: Final = f"{RESERVED}\0"
_KINDS: Final = (RangeKind.PREFIX, RangeKind.SHARED_PREFIX, RangeKind.DURABLE_PREFIX)
_BY_START: Final = {_START + chr(kind): kind for kind in _KINDS}


def has_short_form(tombstone: RangeTombstone) -> bool:
    return tombstone.kind in _KINDS and bool(name_of(tombstone.pattern))


def to_stored(tombstone: RangeTombstone) -> RangeTombstone:
    if not has_short_form(tombstone):
        return tombstone
    tag = _START + chr(tombstone.kind) + name_of(tombstone.pattern)
    return RangeTombstone(RangeKind.FLUSHED_TAG, tag, tombstone.version)  # No node passes this kind on.


def from_stored(stored: RangeTombstone) -> RangeTombstone:
    kind = _BY_START.get(stored.pattern[: len(_START) + 1]) if stored.kind is RangeKind.FLUSHED_TAG else None
    if kind is None:
        return stored
    prefix, _, name = stored.pattern[len(_START) + 1 :].rpartition(TENANT_MARK)
    return RangeTombstone(kind, of_tenant(prefix, TENANT_MARK + name), stored.version)
