"""The shard as a transaction sees it: reads pass through, and writes are staged until the commit."""

from collections.abc import Callable, Sequence
from random import Random
from typing import Final, TypeAlias

from mypy_extensions import mypyc_attr
from xxhash import xxh3_64_intdigest

from cacheservice.clock import Clock
from cacheservice.errors import (
    TRANSACTION_SIZE,
    CollectionTooLarge,
    InvalidArgument,
    format_key,
    value_too_large,
)
from cacheservice.limits import MAX_ELEMENTS_AT_ONCE, MAX_TTL_SECONDS
from cacheservice.node.collections.edit import Edit, Part, composed, edit_to
from cacheservice.node.collections.encoding import has_expiring_fields, kind_at, wrong_kind
from cacheservice.node.collections.forms import fitted, to_packed
from cacheservice.node.collections.large import large_in
from cacheservice.node.collections.stored import NO_IDS, StoredCollection, has_rows, start_of, unpack_head
from cacheservice.node.operations import GetOutcome, Transaction
from cacheservice.node.shard import expiry, large, reading, room
from cacheservice.node.shard.collections import next_expiry_ms
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.stats.traffic import DELETE, WRITE
from cacheservice.store import Entry, value_start

_MAX_TTL_MS: Final = int(MAX_TTL_SECONDS * 1_000)

OnScriptError = Callable[[list[bytes], str], None]
"""Gets each command that fails in or as a script, and its error, which the caller may never see."""
Undo: TypeAlias = "dict[str, Item | None] | None"
"""What was staged at a savepoint for each key that has been written since; None if nothing at all was."""


@mypyc_attr(acyclic=True, free_list_len=1)
class Item:
    """The state of a key within a transaction. It is immutable, so that a write can be undone."""

    __slots__ = ("data", "head", "kind", "parts", "size", "start")

    def __init__(
        self, kind: str, head: Entry, data: bytes, start: int = 0, parts: list[Part] | None = None
    ) -> None:
        self.kind = kind
        """See `Keyspace.kind`. A missing key may still have the request ids of a collection in `data`."""
        self.head = head
        """The entry without its value. A collection's expiry is its own, regardless of its fields."""
        self.data = data
        self.start = start
        """Offset of the value in `data`."""
        self.parts = parts
        """For a collection: `data` as an edit of the stored entry, from which replicas get a patch."""
        contents = large_in(data)
        self.size = len(data) + (0 if contents is None else contents.pending_bytes)
        """Size in a message to a replica, at most, in bytes."""

    @property
    def has_stored_value(self) -> bool:
        """Whether `data` is still the stored entry. A new value has no header before it."""
        return self.start > 0 and self.kind != ""

    def has_expiring_fields(self) -> bool:
        return self.kind == "hash" and has_expiring_fields(self.data, start_of(self.data, self.start))


_MISSING: Final = Item("", Entry(b"", 0, 0), b"")


@mypyc_attr(acyclic=True, free_list_len=1)
class Keyspace:
    """The view of a transaction's declared keys. Using any other key raises InvalidArgument.

    The clock stands still while it runs. Stale and negative entries count as missing. Times are in ms.
    """

    def __init__(self, shard: Shard, clock: Clock, operation: Transaction) -> None:
        self.now = clock.now_ms()
        self.wall_ms = clock.wall_ms()
        self.random: Random = shard.random
        self.cursors = shard.cursors
        self.max_value_bytes = shard.max_value_bytes
        self.max_bytes = shard.max_response_bytes
        """Maximum size of the transaction's response and writes together."""
        self.source_version = 0
        """The lowest source version of the entries that were read, as a write may derive from any; or 0."""
        self.staged: dict[str, Item] = {}
        self.replaced: list[str] = []
        """The keys that were set or deleted before they were read."""
        self.on_script_error: OnScriptError | None = None
        self._staged_bytes = 0
        self._undo: Undo = None
        self._first: Item | None = None
        self._stored: dict[str, Item] | None = None
        """`_first` is the stored state of the transaction's first key, and `_stored` that of the others."""
        self._opened: StoredCollection | None = None
        """The last result of `collection`, until the next write."""
        self._opened_key = ""
        self._stored_bytes = 0
        self._shard = shard
        self._operation = operation
        self._may_read = True

    def kind(self, key: str) -> str:
        """Returns value, sorted_set, hash, list or set; "" for a missing key."""
        return self.item(key).kind

    def version(self, key: str) -> int:
        """Returns a number that changes when the key is written or expires. Staged writes do not count."""
        return self._shard.version(key) * 2 + (1 if self.kind(key) else 0)

    def watch_state(self, key: str) -> int:
        """Returns a digest of the key's state for WATCH, which changes whenever the key may have changed.

        It includes the term, because a new term may roll back a write and so restore the watched version. It
        includes the number of a missing key's absence, because the key may be created and expire again.
        """
        absence = 0 if self.kind(key) else self._shard.missing_keys.number_of(key)
        fields = 0
        if self.kind(key) == "hash":
            fields = self.collection(key).as_hash().size
        return xxh3_64_intdigest(b"%d %d %d %d" % (self._shard.term, self.version(key), fields, absence))

    def ttl_ms(self, key: str) -> int:
        """Returns the remaining time to live; 0 if the key is missing or never expires."""
        item = self.item(key)
        return item.head.expires - self.now if item.kind and item.head.expires else 0

    def next_expiry_ms(self, key: str) -> int:
        """Returns the time until the key or one of its fields expires; 0 for never."""
        return next_expiry_ms(self.collection(key)) if self.kind(key) == "hash" else self.ttl_ms(key)

    def get(self, key: str) -> bytes | None:
        """Returns the plain value, if any. Raises WrongKind for a collection."""
        item = self.item(key)
        if item.kind and item.head.collection:
            raise wrong_kind(item.kind, "value")
        return item.data[item.start :] if item.kind else None

    def set(self, key: str, value: bytes, ttl_ms: int = 0, exact: bool = False) -> None:
        """Replaces the entry, under the namespace's expiry policy.

        If `exact`, or if the transaction also reads the key, `ttl_ms` applies without jitter, as in `expire`.
        """
        self.check_value_size(key, len(value))
        head = Entry(b"", 0, self.now)
        self._shard.loading.add_load_times(key, head, b"")
        if ttl_ms and (exact or (self._may_read and key in self._operation.reads)):
            head.expires, head.stale_if_error_ms = self._exact_expiry(key, ttl_ms), 0
            if head.load_ms:  # A loaded value and no lock: Django's get_or_set writes conditionally.
                head.stale_ms = self._shard.namespaces.of(key).stale_ms
        else:
            times = expiry.expiry_times(self._shard, key, min(ttl_ms, _MAX_TTL_MS), 0, self.now)
            head.expires, head.stale_ms = times
        if ttl_ms and exact and not head.load_ms:
            old = self.item(key)
            if not old.kind or old.head.may_be_lock:  # A holder renews its lock with IFEQ or XX.
                head.may_be_lock = room.may_be_lock(self._shard, key, len(value))
        else:
            self._shard.loading.limit_to_window(key, head, b"")
        self.mark_replaced(key)
        self._stage(key, Item("value", head, value))

    def update(self, key: str, value: bytes) -> None:
        """Replaces the value, and keeps the time to live and tags of an existing entry."""
        self.check_value_size(key, len(value))
        self._stage(key, Item("value", self._next_head(key, False), value))

    def check_counter(self, key: str) -> None:
        """Raises InvalidArgument if the key's namespace refuses counters."""
        self._shard.namespaces.check_counter(key)

    def check_nx(self, key: str) -> None:
        """Raises InvalidArgument if the key's namespace refuses SET NX."""
        if refusal := self._shard.namespaces.of(key).nx_refusal:
            raise InvalidArgument.of("key", refusal, format_key(key))

    def check_value_size(self, key: str, size: int) -> None:
        """Raises InvalidArgument if a value of `size` bytes would be too large."""
        if size > self.max_value_bytes:
            self._shard.observer.refused(key)
            raise value_too_large(size, self.max_value_bytes)

    def delete(self, key: str) -> bool:
        """Removes the entry, and returns whether there was one. Voids the key's lease in any case."""
        self.mark_replaced(key)
        existed = bool(self.kind(key))
        self._stage(key, _MISSING)
        return existed

    def expire(self, key: str, ttl_ms: int) -> None:
        """Sets the time to live of an existing key, without jitter or stale periods, as a lock needs it.

        0 stands for the namespace's default. The namespace's maximum, or else ten years, applies.
        """
        item = self.item(key)
        old = item.head
        expires = self._exact_expiry(key, ttl_ms)
        head = old.successor(old.created, expires)
        head.load_ms, head.collection = old.load_ms, old.collection
        self._stage(key, Item(item.kind, head, item.data, item.start, item.parts))

    def collection(self, key: str) -> StoredCollection:
        """Opens a collection, which is empty if the key is missing. Raises WrongKind for a plain value."""
        opened = self._opened
        if opened is None or key != self._opened_key:
            item = self.item(key)
            if item.kind == "value":
                raise wrong_kind("value", "collection")
            opened = StoredCollection(
                item.data, item.start, 1, self.wall_ms, self.random, self.ttl_ms(key), self.max_bytes
            )
            self._opened, self._opened_key = opened, key
        return opened

    def edit(self, key: str, edit: Edit) -> None:
        """Applies an edit of the key's present `collection`. Raises NamespaceFull or InvalidArgument."""
        edit, item, stored = fitted(edit), self.item(key), self.collection(key)
        if edit.large is not None:
            large.check_write(self._shard, key, edit.large, stored.large)
        parts = stored.with_ids(edit.parts, b"")
        if not parts:
            self._stage(key, _MISSING)
            return
        data = Edit(item.data, parts, edit.large).value()
        may_patch = stored.large is None and edit.large is None and len(self._operation.keys) == 1
        delta = composed(item.parts, parts) if may_patch and item.parts is not None else None
        self._stage(key, Item(self._kind_of(data, 0), self._next_head(key, True), data, 0, delta))

    def dump(self, key: str, *, is_portable: bool = False) -> Entry | None:
        """Returns the key's entry for `restore`. A large collection is only packed if it `is_portable`.

        That raises CollectionTooLarge if it exceeds max_value_bytes.
        """
        item = self.item(key)
        if not item.kind:
            return None
        head, contents = item.head, large_in(item.data)
        if contents is None:
            value = item.data[start_of(item.data, item.start) if head.collection else item.start :]
        elif not is_portable:
            value = edit_to(contents).value()
        elif contents.rows.size <= self.max_value_bytes and contents.rows.count <= MAX_ELEMENTS_AT_ONCE:
            value = to_packed(contents, 0, contents.rows.count)
        else:
            raise CollectionTooLarge(
                f"{format_key(key)} is too large for DUMP, and to be renamed or copied to another hash tag; "
                "give both keys one hash tag, as in {board}:new and {board}"
            )
        entry = head.successor(self.now, head.expires)
        entry.value, entry.collection = value, head.collection
        return entry

    def restore(self, key: str, entry: Entry) -> None:
        """Replaces the key's entry by one from `dump`. The time to live is as in `expire`."""
        self.check_value_size(key, len(entry.value))
        expires = self._exact_expiry(key, entry.expires - self.now if entry.expires else 0)
        head = entry.successor(self.now, expires)
        head.collection = entry.collection
        self._shard.loading.limit_to_window(key, head, b"")
        if not entry.collection:
            self._stage(key, Item("value", head, entry.value))
            return
        edit = fitted(Edit(b"", [entry.value], large_in(entry.value)))
        if edit.large is not None:
            large.check_write(self._shard, key, edit.large, None)
            if edit.large.memory > self.max_bytes and self._shard.namespaces.of(key).journal:
                raise CollectionTooLarge(
                    f"a journaled collection above max_message_bytes ({self.max_bytes:,}) cannot be renamed "
                    "or copied, because all writes would wait until the journal has it again"
                )
        data = Edit(b"", [NO_IDS, *edit.parts], edit.large).value()
        kind = self._kind_of(data, 0)
        self._stage(key, Item(kind, head, data) if kind else _MISSING)

    def node_id(self) -> str:
        return self._shard.node_id

    def account(self) -> str:
        """Returns the account of the transaction's caller."""
        return self._shard.account()

    def report_script_error(self, args: list[bytes], text: str) -> None:
        if self.on_script_error is not None:
            self.on_script_error(args, text)

    def sampled(self, keys: int) -> Sequence[int]:
        """Returns the positions to `record` among so many keys of a command."""
        return self._shard.recent_traffic.sampled(keys, self.now)

    def record(self, key: str, is_write: bool) -> None:
        """Adds the command that has just used the key to the statistics of traffic."""
        saved_ms = 0
        if is_write:
            kind = DELETE if self.staged.get(key) is _MISSING else WRITE
        else:
            item = self.item(key)
            kind = int(GetOutcome.HIT if item.kind else GetOutcome.MISS)
            saved_ms = item.head.load_ms if item.kind == "value" else 0
        self._shard.recent_traffic.record((key,), (kind,), (saved_ms,), self.now)

    def begin_command(self, reads: bool) -> bool:
        """Begins the next command of a pipeline on one key, as if the earlier commands were committed.

        `reads` says whether the command reads the key. Returns False if the earlier commands really must be
        committed first: they have deleted the key, and only a commit opens its settle window.
        """
        self._may_read, key = reads, self._operation.key
        item = self.staged.get(key)
        if item is None or item.kind:
            return True
        if self._shard.namespaces.of(key).settle_ms:
            return False
        self.source_version = 0
        return True

    def savepoint(self) -> Undo:
        """Begins a nested transaction. Pass the result to `release` at its end."""
        outer, self._undo = self._undo, {} if self.staged else None
        return outer

    def roll_back(self) -> None:
        """Undoes the writes since the innermost savepoint."""
        self._opened = None
        if self._undo is None:
            self.staged.clear()
            self._staged_bytes = 0
            return
        for key, item in self._undo.items():
            self._staged_bytes -= self.staged.pop(key).size
            if item is not None:
                self.staged[key] = item
                self._staged_bytes += item.size
        self._undo = {}

    def release(self, outer: Undo) -> None:
        """Ends the innermost savepoint."""
        if outer is not None:
            assert self._undo is not None  # What was staged at the outer savepoint still was at this one.
            for key, item in self._undo.items():
                outer.setdefault(key, item)
        self._undo = outer

    def check_size(self, response_bytes: int) -> None:
        """Raises InvalidArgument if such a response and the staged writes exceed one message."""
        if response_bytes + self._staged_bytes > self.max_bytes:
            raise transaction_too_large(response_bytes + self._staged_bytes, self.max_bytes)

    def item(self, key: str) -> Item:
        item = self._known(key)
        if item is not None:
            return item
        item = self._load(key)
        if key == self._operation.key:
            self._first = item
            return item
        # Decompressed values take memory of their own.
        if self._stored is None or self._stored_bytes > self.max_bytes:
            self._stored, self._stored_bytes = {}, 0
        self._stored[key] = item
        self._stored_bytes += len(item.data)
        return item

    def _known(self, key: str) -> Item | None:
        """Returns the key's state if it has been written or read."""
        if self.staged and (item := self.staged.get(key)) is not None:
            return item
        if key == self._operation.key:
            return self._first
        return None if self._stored is None else self._stored.get(key)

    def _load(self, key: str) -> Item:
        shard, now = self._shard, self.now
        shard.sweep_key(key, now)
        if key in self._operation.writes:
            packed = shard.store.peek(key, now)
        elif key in self._operation.reads:
            packed = reading.read_fresh(shard, key, now)
        else:
            raise InvalidArgument.of("key", "one that the transaction has declared", format_key(key))
        if packed is None:
            return _MISSING
        data = shard.compression.decompress(packed)
        start = value_start(data)
        head = unpack_head(data)
        source = head.source_version or head.version
        self.source_version = min(self.source_version or source, source)
        if head.collection:
            whole: list[Part] | None = [(0, len(data))] if shard.makes_deltas else None
            return Item(self._kind_of(data, start), head, data, start, whole)
        return Item("value", head, data, start) if head.is_fresh(now) and not head.absent else _MISSING

    def mark_replaced(self, key: str) -> None:
        """Notes that the next write does not depend on the key's value, unless that was read before."""
        if self._known(key) is None:
            self.replaced.append(key)

    def _stage(self, key: str, item: Item) -> None:
        if key not in self._operation.writes:
            raise InvalidArgument.of("key", "one that the transaction may write", format_key(key))
        if item.has_expiring_fields() and not self.item(key).has_expiring_fields():
            self._shard.namespaces.check_expiring_fields(key)
        previous = self.staged.get(key)
        growth = item.size - (0 if previous is None else previous.size)
        self.check_size(growth)
        self._staged_bytes += growth
        if self._undo is not None:
            self._undo.setdefault(key, previous)
        self.staged[key] = item
        self._opened = None

    def _kind_of(self, data: bytes, start: int) -> str:
        first = start_of(data, start)
        return kind_at(data, first) if has_rows(data, first, self.wall_ms) else ""

    def _next_head(self, key: str, collection: bool) -> Entry:
        item = self.item(key)
        head = expiry.next_head(self._shard, key, item.head if item.kind else None, self.now)
        head.collection = collection
        return head

    def _exact_expiry(self, key: str, ttl_ms: int) -> int:
        ttl_ms = self._shard.namespaces.of(key).ttl_ms(min(ttl_ms, _MAX_TTL_MS), 0.0)
        return self.now + ttl_ms if ttl_ms else 0


def transaction_too_large(size: int, max_bytes: int) -> InvalidArgument:
    bound = f"at most {max_bytes} bytes (max_message_bytes of the nodes)"
    return InvalidArgument.of(TRANSACTION_SIZE, bound, str(size))
