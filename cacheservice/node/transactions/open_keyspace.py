"""The shard as a script sees it: it may use any key with the same owners as its own, declared or not.

A key becomes declared when it is first used. From then on, replication, the journal and completion records
treat it like any other key of the transaction. The record of the result names such keys, because a retry does
not run the script again.
"""

from collections.abc import Callable, Iterator
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import InvalidArgument, PermissionDenied, format_key
from cacheservice.limits import MAX_BATCH
from cacheservice.node.operations import GetOutcome, Transaction, TransactionResult, UndeclaredKeys
from cacheservice.node.shard import room
from cacheservice.node.shard.completions import pack_result, unpack_result
from cacheservice.node.shard.shard import Shard, outcome_of
from cacheservice.node.transactions.keyspace import Keyspace
from cacheservice.store import is_collection, value_start

DropStale = Callable[[list[str]], None]
"""See `Ownership.drop_stale`."""
BeforePage = Callable[[str], bool]
"""See `Orphans.before_script_page`."""

_UNCHECKED_BYTES: Final = 64 << 10
"""Growth of a script's writes that is not worth a check before the commit."""
_READ: Final = b"r"
_WRITTEN: Final = b"w"


class OpenKeyspace(Keyspace):
    """The keyspace of a script. It starts from the declared keys, whatever earlier attempts have used."""

    def __init__(
        self,
        shard: Shard,
        clock: Clock,
        operation: Transaction,
        undeclared_keys: UndeclaredKeys,
        drop_stale: DropStale | None,
    ) -> None:
        super().__init__(shard, clock, operation)
        operation.reads, operation.writes = dict(undeclared_keys.reads), dict(undeclared_keys.writes)
        operation.keys = list(undeclared_keys.writes | undeclared_keys.reads)
        self.first_key = operation.key
        self.has_placeholder = bool(undeclared_keys.placeholder)
        self.before_page: BeforePage | None = None
        self._tag = shard.colocation.tag_of(operation.key)
        self._undeclared_keys = undeclared_keys
        self._drop_stale = drop_stale
        self._checked_bytes = 0

    def check_quotas(self) -> None:
        """Raises NamespaceFull if the writes so far exceed a quota. Checks at each 25 % of growth."""
        if self._shard.quota_ledgers and self._staged_bytes > self._checked_bytes * 5 // 4 + _UNCHECKED_BYTES:
            self._checked_bytes = self._staged_bytes
            sizes = {
                key: room.memory_of(key, item.data if item.kind else None)
                for key, item in self.staged.items()
            }
            room.check_quotas(self._shard, sizes)

    def has_same_owners(self, key: str) -> bool:
        return key in self._operation.reads or self._shard.colocation.tag_of(key) == self._tag

    def use(self, key: str, *, writes: bool, may_write: bool) -> None:
        """Declares a key that `has_same_owners`, for a command that `writes` it or else reads it.

        A script that `may_write` is replicated together with the keys that it has only read, since its writes
        may derive from them. Raises PermissionDenied and InvalidArgument.
        """
        is_writable = key.startswith(self._undeclared_keys.writable)
        if not (is_writable if writes else key.startswith(self._undeclared_keys.readable)):
            right = "write" if writes else "read"
            raise PermissionDenied(f"the script's caller may not {right} {format_key(key)}", right=right)
        if key not in self._operation.reads:
            self._shard.namespaces.check_same_guarantee(self.first_key, [key])
        self._declare(key, may_write and is_writable)

    def _declare(self, key: str, is_written: bool) -> None:
        operation = self._operation
        if key not in operation.reads and key not in operation.writes:
            if len(operation.keys) == MAX_BATCH:
                raise InvalidArgument.of("a transaction's keys", f"at most {MAX_BATCH}", "more")
            operation.keys.append(key)
            if self._drop_stale is not None:
                self._drop_stale([key])
        operation.reads[key] = None
        if is_written:
            operation.writes[key] = None

    def pack_undeclared(self) -> bytes:
        """Encodes the keys that the script used without declaring them, for its completion record."""
        operation, undeclared_keys = self._operation, self._undeclared_keys
        written = [key for key in operation.writes if key not in undeclared_keys.writes]
        read = [
            key for key in operation.reads if key not in undeclared_keys.reads and key not in operation.writes
        ]
        parts = [_WRITTEN + key.encode() for key in written] + [_READ + key.encode() for key in read]
        return pack_result(TransactionResult(parts)) if parts else b""

    def declare_recorded(self) -> bool:
        """Declares the keys that an earlier attempt has used. Returns False if there is no record of one.

        Raises like `unpack_result`.
        """
        operation = self._operation
        record = self._shard.completions.result(operation.key, operation.request_id)
        if record is None:
            return False
        rest = record[len(pack_result(unpack_result(operation, record))) :]
        if rest:
            used = unpack_result(operation, rest)
            assert isinstance(used, TransactionResult)
            for part in used.response:
                self._declare(part[1:].decode(), part.startswith(_WRITTEN))
        return True

    def can_list(self, prefix: str) -> bool:
        """Whether the keys with the prefix are in the transaction's colocated namespace."""
        colocation = self._shard.colocation
        name = colocation.namespace_of(self.first_key)
        return name != "" and colocation.namespace_of(prefix) == name

    def scan(self, prefix: str, start: int) -> Iterator[tuple[int, list[tuple[int, str]]]]:
        """Yields the keys with the prefix and their positions, in steps like `Store.scan`.

        Keys that only this transaction has written come first, at position 0. Check each with `listed_kind`.
        """
        store = self._shard.store
        if not start:
            staged = [key for key in self.staged if key.startswith(prefix)]
            yield 0, [(0, key) for key in staged if store.peek(key, self.now) is None]
        for end, found in store.scan(prefix, self.now, start):
            yield end, [(each[0], each[1]) for each in found]

    def is_restoring(self, prefix: str) -> bool:
        return self._shard.is_restoring(prefix)

    def begin_page(self, prefix: str) -> bool:
        """Call it before `scan`. Returns whether other nodes may have entries that are not listed here."""
        may_return = self.before_page is not None and self.before_page(prefix)
        return may_return or self._shard.part(prefix).evicts

    def scan_order(self) -> int:
        """Returns a number that identifies the order of `scan`, which is that of this process's hashes."""
        return hash(":".join(["order", *self._shard.store.parts]))

    def listed_kind(self, key: str) -> str:
        """Returns `kind` without declaring the key; "" if the caller may not read it."""
        if not key.startswith(self._undeclared_keys.readable):
            return ""
        if key in self.staged:
            return self.staged[key].kind
        if self._drop_stale is not None:
            self._drop_stale([key])
        self._shard.sweep_key(key, self.now)
        packed = self._shard.store.peek(key, self.now)
        if packed is None or outcome_of(packed, self.now) is not GetOutcome.HIT:
            return ""
        if not is_collection(packed):
            return "value"
        data = self._shard.compression.decompress(packed)
        return self._kind_of(data, value_start(data))
