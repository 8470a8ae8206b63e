"""Executes transactions on their primary: runs the function, and then stores all of its writes or none.

The changes of a transaction share one version, and are replicated together (see unconfirmed.py). Each key
gets a completion record, so a retry is executed only if no key may have seen an earlier attempt.
"""

from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import OutcomeUnknown, Postponed
from cacheservice.limits import MAX_BATCH
from cacheservice.node.batches.response_size import ROW_BYTES, too_large
from cacheservice.node.changes import Change
from cacheservice.node.collections.edit import Edit, composed
from cacheservice.node.collections.large import large_in
from cacheservice.node.collections.stored import pack_collection, start_of
from cacheservice.node.operations import Run, Success, Transaction, TransactionResult, result_bytes
from cacheservice.node.shard import collections, large, merging, room, writing
from cacheservice.node.shard.completions import as_retried, pack_result, unpack_result
from cacheservice.node.shard.observer import Deleter
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.unconfirmed import MAX_LINKED_BYTES
from cacheservice.node.transactions.keyspace import Item, Keyspace, OnScriptError, transaction_too_large
from cacheservice.node.transactions.open_keyspace import BeforePage, DropStale, OpenKeyspace
from cacheservice.store import Packed, pack, value_start, version_of
from cacheservice.wire.pop_ids import LARGE_RESULT_BYTES, POPPED_ELEMENTS, TOO_MANY_POPS

_GROUP_IS_FULL: Final = "earlier transactions on these keys wait for replicas"
_NO_KEYS: Final[list[str]] = []
_NO_RESPONSE: Final = pack_result(TransactionResult([]))


def execute(
    shard: Shard,
    clock: Clock,
    operation: Transaction,
    room: int,
    run: Run | None = None,
    drop_stale: DropStale | None = None,
    max_keys: int = MAX_BATCH,
    on_script_error: OnScriptError | None = None,
    before_page: BeforePage | None = None,
) -> tuple[Success, list[Change]]:
    """Returns the result and the changes to commit. If it raises, nothing has changed.

    Raises AnswerTooLarge if the two exceed `room` bytes, but would fit into a message of their own.
    So does a script that uses more than `max_keys`. `run` replaces `Transaction.run`.
    """
    keyspace: Keyspace
    is_retry = operation.first_sent_at is not None
    if operation.undeclared_keys is None:
        keyspace = Keyspace(shard, clock, operation)
    else:
        opened = OpenKeyspace(shard, clock, operation, operation.undeclared_keys, drop_stale)
        opened.before_page = before_page
        keyspace = opened
        is_retry = (operation.request_id > 0 and opened.declare_recorded()) or is_retry
    keyspace.on_script_error = on_script_error
    if len(operation.keys) > 1:
        _check_keys(shard, operation, is_retry=is_retry)
    if operation.request_id and (recorded := _recorded(shard, operation, keyspace.now)) is not None:
        if result_bytes(operation, recorded) > room or len(operation.keys) > max_keys:
            raise too_large()
        return recorded, [merging.confirmation(shard, key) for key in operation.keys]
    if len(operation.writes) > 1:
        _check_group(shard, operation)
    result = TransactionResult((operation.run if run is None else run)(keyspace))
    undeclared = keyspace.pack_undeclared() if isinstance(keyspace, OpenKeyspace) else b""
    if undeclared:
        _check_undeclared(shard, operation, keyspace.now, max_keys)
    size = result.size + len(undeclared)
    for key, item in keyspace.staged.items():
        size += ROW_BYTES + len(key) + item.size
    if size > room:
        raise transaction_too_large(size, keyspace.max_bytes) if size > keyspace.max_bytes else too_large()
    is_large_write = result.size >= LARGE_RESULT_BYTES and len(keyspace.staged) > 0
    if is_large_write and not shard.completions.has_room_for_large_pop(operation, keyspace.now):
        raise Postponed(TOO_MANY_POPS, resource=POPPED_ELEMENTS)
    if not operation.writes:
        return result, []
    version = shard.next_version()
    changes = _commit(shard, operation, keyspace, version)
    # An attempt that changed nothing needs a record only to stop an earlier one that is still on its way.
    if operation.request_id and (keyspace.staged or operation.first_sent_at is not None):
        _record(shard, operation, changes, pack_result(result) + undeclared, version, keyspace.now)
    else:
        for change in changes:
            change.attach(shard.completions.unchanged(change.key, keyspace.now))
    return result, changes


def _check_keys(shard: Shard, operation: Transaction, *, is_retry: bool) -> None:
    """Raises unless all keys have the same holders: OutcomeUnknown for a retry, else InvalidArgument."""
    others = operation.keys[1:]
    if is_retry and shard.colocation.first_apart(operation.key, others) is not None:
        raise OutcomeUnknown("the keys are no longer together, and an earlier attempt may have been executed")
    shard.colocation.check_together(operation.key, others)
    shard.namespaces.check_same_guarantee(operation.key, others)


def _check_group(shard: Shard, operation: Transaction) -> None:
    shard.unconfirmed.check_room()
    if shard.unconfirmed.links_more_than(operation.writes, MAX_LINKED_BYTES):
        raise Postponed(_GROUP_IS_FULL)


def _check_undeclared(shard: Shard, operation: Transaction, now: int, max_keys: int) -> None:
    """Repeats the checks that precede a run, now that all keys are known."""
    if len(operation.keys) > max_keys:
        raise too_large()
    if operation.request_id:
        _recorded(shard, operation, now)  # The first key has no record, so this raises if another has one.
    if len(operation.writes) > 1:
        _check_group(shard, operation)


def _recorded(shard: Shard, operation: Transaction, now: int) -> Success | None:
    """Returns the result of an earlier attempt, or None if this one may be executed."""
    records = [writing.recall(shard, operation, key, now) for key in operation.keys]
    if all(record is None for record in records):
        return None
    results = [unpack_result(operation, record) for record in records if record is not None]
    if len(results) < len(operation.keys):
        if operation.only_deletes and not shard.namespaces.of(operation.key).is_retained:
            return None
        raise OutcomeUnknown("another attempt of this transaction came first, and its result is lost")
    return results[0]


def _commit(shard: Shard, operation: Transaction, keyspace: Keyspace, version: int) -> list[Change]:
    """Stores the staged writes. Returns a change for every key; replicas confirm the unchanged ones."""
    staged, missed = keyspace.staged, _NO_KEYS
    if len(staged) < len(operation.writes):
        missed = _stage_deletions(shard, operation, keyspace)
        for key in operation.writes:
            # Storing an entry counts as a use, and so has reading one of the other keys.
            if key not in staged:
                shard.store.use(key)
    entries = {
        key: _packed(shard, key, item, version, keyspace)
        for key, item in staged.items()
        if item.kind or item.data
    }
    _check_room(shard, operation, staged, entries)
    if staged and len(operation.writes) > 1 and shard.makes_deltas:
        # A write may have changed nothing only because of an earlier one, which a replica lacks.
        shard.unconfirmed.add(version, list(operation.writes))
    if shard.quota_ledgers and len(staged) > 1:
        with shard.quota_usage.transaction():
            changes = _store(shard, operation, keyspace, entries, version)
    else:
        changes = _store(shard, operation, keyspace, entries, version)
    for key in missed:
        if key not in staged:  # A watcher may still have a copy.
            shard.changes.key_changed(key, version)
    if len(staged) > 1:
        shard.disk.keep_together(list(staged))
    return changes


def _stage_deletions(shard: Shard, operation: Transaction, keyspace: Keyspace) -> list[str]:
    """Returns the keys whose writes found no entry. Stages a deletion where that must outdate a load."""
    staged, placeholder = keyspace.staged, _placeholder(operation)
    missed = [
        key for key in operation.writes if not (key in staged or key == placeholder or keyspace.kind(key))
    ]
    for key in missed:
        if shard.loading.write_missed(key):
            staged[key] = keyspace.item(key)
    return missed


def _check_room(
    shard: Shard, operation: Transaction, staged: dict[str, Item], entries: dict[str, Packed]
) -> None:
    """Raises Postponed if the keys' group would exceed a message, or ResourceExhausted if memory is short."""
    if staged and shard.unconfirmed.by_key:
        sizes = {key: shard.stored_bytes(key) for key in operation.writes if key not in staged}
        for key, item in staged.items():
            sizes[key] = max(len(entries[key]), item.size) if key in entries else 0
        if shard.unconfirmed.overflows(sizes, shard.max_response_bytes):
            raise Postponed(_GROUP_IS_FULL)
    if shard.quota_ledgers:
        room.check_quotas(shard, {key: room.memory_of(key, entries.get(key)) for key in staged})
    room.check_sizes(shard, entries)
    if shard.has_noeviction:
        room.check_growth(shard, entries, {key: item.kind for key, item in staged.items()})
    if len(entries) > 1:  # If there is only one, storing it may still fail.
        room.make_room(shard, entries)


def _store(
    shard: Shard, operation: Transaction, keyspace: Keyspace, entries: dict[str, Packed], version: int
) -> list[Change]:
    """Stores the entries, and deletes the other staged keys. Returns a change for each key, staged first."""
    staged, now = keyspace.staged, keyspace.now
    changes: list[Change] = []
    sources = _sources(shard, operation) if len(operation.keys) > 1 else None
    for key, item in staged.items():
        packed = entries.get(key)
        if packed is None:
            shard.remove(key, version, Deleter.CLIENT)
            changes.append(Change(key, version, None))
        elif (contents := large_in(packed)) is not None:
            source = key if sources is None else sources.get(contents.base, key)
            changes.append(large.put(shard, key, packed, contents, "" if source == key else source))
        else:
            # A replica that cannot use a patch would lack a part of the transaction until it is resent.
            is_alone = shard.makes_deltas and len(operation.keys) == 1
            delta = _delta(shard, key, item, packed, now) if is_alone else None
            base = shard.stored_version(key) if is_alone and item.has_stored_value else 0
            change = Change(key, version, shard.put(key, version, packed), delta=delta)
            changes.append(merging.as_touch(shard, change, base) if base else change)
    for key in operation.keys:
        if key not in staged:
            shard.block_restore(key)
            changes.append(merging.confirmation(shard, key))
    return changes


def _record(
    shard: Shard, operation: Transaction, changes: list[Change], response: bytes, version: int, now: int
) -> None:
    """Adds a completion record to each key and its change. Only the first key's holds the response."""
    for change in changes:
        record = response if change.key == operation.key else _NO_RESPONSE
        if operation.first_sent_at is not None:
            record = as_retried(record)
        change.attach(shard.completions.add(change.key, operation.request_id, record, version, now))


def _placeholder(operation: Transaction) -> str:
    """Returns the key that only routes a script without declared keys; empty for other transactions."""
    return "" if operation.undeclared_keys is None else operation.undeclared_keys.placeholder


def _sources(shard: Shard, operation: Transaction) -> dict[int, str]:
    """Returns the keys of large collections by revision, from which a replica takes one that is renamed."""
    stored = {key: large.stored(shard, key) for key in operation.keys}
    return {contents.revision: key for key, contents in stored.items() if contents is not None}


def _packed(shard: Shard, key: str, item: Item, version: int, keyspace: Keyspace) -> Packed:
    head = item.head
    head.version = version
    shard.source_versions.inherit(key, head, keyspace.source_version, keyspace.now)
    if not head.collection:
        head.value = item.data[item.start :] if item.start else item.data
        return pack(head)
    end = len(item.data) if item.kind else start_of(item.data, item.start)
    value = Edit(item.data, [(item.start, end)], large_in(item.data) if item.kind else None)
    return pack_collection(head, value, keyspace.now, keyspace.wall_ms)


def _delta(shard: Shard, key: str, item: Item, packed: Packed, now: int) -> Change | None:
    """Returns the change as a patch of the stored collection, if that halves its size."""
    if item.parts is None or not item.kind:
        return None
    base, parts = shard.store.peek(key, now), composed(item.parts, [(item.start, len(item.data))])
    if base is None or parts is None:
        return None
    return collections.delta(key, packed, parts, version_of(base), value_start(base))
