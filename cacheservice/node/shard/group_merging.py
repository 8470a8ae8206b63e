"""Merges the changes of transactions on a replica: all of a group, or none. See unconfirmed.py for groups."""

from cacheservice.errors import ResourceExhausted
from cacheservice.node.changes import NO_BASE, NOT_APPLIED, UNRESOLVED, Change
from cacheservice.node.collections.large import large_in
from cacheservice.node.collections.stored import summary_start
from cacheservice.node.shard import large, merging, room
from cacheservice.node.shard.shard import Shard


def merge(shard: Shard, group: list[Change]) -> list[int]:
    """Merges the changes of a group on a replica like `merging.merge_many`, but all or none.

    In a namespace that evicts, an entry that does not fit counts as stored and then evicted. Large
    collections must have their contents; see `resolved`.
    """
    if any(each.kind == UNRESOLVED for each in group):
        return [NO_BASE if each.kind == UNRESOLVED else NOT_APPLIED for each in group]
    if shard.has_noeviction and not _fits(shard, group):
        return [min(shard.stored_version(each.key), each.version - 1) for each in group]
    if shard.quota_ledgers and len(group) > 1:
        with shard.quota_usage.transaction():
            versions = merging.merge_many(shard, group)
    else:
        versions = merging.merge_many(shard, group)
    shard.disk.keep_together([each.key for each in group])
    return versions


def resolved(shard: Shard, group: list[Change]) -> list[Change]:
    """Applies `large.resolved` to a group's changes, so that a missing base shows before any is stored."""
    # After RENAME, the base is another key's collection, perhaps as an earlier change of the group leaves it.
    found = [large.stored(shard, each.key) for each in group]
    known = {contents.revision: contents for contents in found if contents is not None}
    changes: list[Change] = []
    for change in group:
        packed = change.head
        if packed is not None and summary_start(packed):
            changes.append(large.resolved(shard, change, list(known.values())))
            if (contents := large_in(changes[-1].packed or b"")) is not None:
                known[contents.revision] = contents
        else:
            changes.append(change)
    return changes


def _fits(shard: Shard, changes: list[Change]) -> bool:
    entries = [
        (each.key, each.packed)
        for each in changes
        if not (shard.part(each.key).evicts or shard.holds(each.key, each.version))
    ]
    try:
        room.make_room(shard, {key: packed for key, packed in dict(entries).items() if packed is not None})
    except ResourceExhausted:
        return False
    return True
