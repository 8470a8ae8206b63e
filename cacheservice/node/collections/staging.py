"""Large collections that arrive in parts. They take the store's memory, but are no entries until complete."""

from collections import OrderedDict
from typing import Final

from cacheservice.clock import Clock
from cacheservice.errors import Overloaded, ResourceExhausted, format_key
from cacheservice.node.collections.large import Large
from cacheservice.node.memory.budgets import Budget, Budgets, text_bytes
from cacheservice.node.memory.quotas import QuotaUsage
from cacheservice.store import PartitionedStore, Store
from cacheservice.store.bounds import HEADROOM

STAGED_MS: Final = 30_000
"""Time after its last part at which a staged collection is given up."""
STAGED_BYTES: Final = 1_024
"""Approximate memory of a staged collection without its key and its contents."""


class _Staged:
    def __init__(self, key: str, sender: str, large: Large) -> None:
        self.key = key
        self.sender = sender
        self.large = large
        self.size = 0
        """The bytes that are set aside for it."""
        self.account: str | None = None
        """Who uploads it; None if another node sends it."""


class Staging:
    """The staged collections by key and sender. `expire` must be called regularly.

    Each takes memory of its key's partition. A client's upload is also charged to the caller's share of that
    partition, and to its quota.
    """

    def __init__(
        self, store: Store | PartitionedStore, clock: Clock, budgets: Budgets, usage: QuotaUsage
    ) -> None:
        self.bytes = 0
        """Memory of all staged collections."""
        self._store = store
        self._clock = clock
        self._budgets = budgets
        self._usage = usage
        self._uploads: dict[str, Budget] = {}
        """By partition."""
        self._by_key: dict[str, dict[str, _Staged]] = {}
        self._expiries: OrderedDict[_Staged, int] = OrderedDict()
        """The earliest first."""

    def get(self, key: str, sender: str) -> Large | None:
        staged = self._by_key.get(key, {}).get(sender)
        return None if staged is None else staged.large

    def all_of(self, key: str) -> list[Large]:
        return [staged.large for staged in self._by_key.get(key, {}).values()]

    def has(self, key: str, revision: int) -> bool:
        return any(large.revision == revision for large in self.all_of(key))

    def everything(self) -> list[tuple[str, Large]]:
        return [(staged.key, staged.large) for staged in self._expiries]

    def put(self, key: str, sender: str, large: Large) -> bool:
        """Stores what another node has sent of a collection so far, and evicts entries to make room."""
        # Without room, the collection is dropped, and the result is False.
        staged = self._by_key.get(key, {}).get(sender) or self._add(key, sender, large)
        if self._resize(staged, _size(key, large)):
            self._renew(staged, sender, large)
            return True
        self.drop(key, sender)
        return False

    def put_upload(self, key: str, previous: str, sender: str, large: Large, account: str) -> None:
        """Stores what a client has uploaded so far as `sender`, in place of its `previous` state, if any.

        Evicts entries to make room. Raises ResourceExhausted, and then has dropped the upload.
        """
        staged = self._by_key.get(key, {}).get(previous)
        if staged is None:
            staged = self._add(key, previous, large)
            staged.account = account
        try:
            self._check_upload(key, staged.account or "", _size(key, large) - staged.size)
            if not self._resize(staged, _size(key, large)):
                raise Overloaded(f"no room could be made in time for {format_key(key)}", resource="memory")
        except ResourceExhausted:
            self.drop(key, previous)
            raise
        self._renew(staged, sender, large)

    def drop(self, key: str, sender: str) -> None:
        by_sender = self._by_key.get(key)
        if by_sender is not None and sender in by_sender:
            staged = by_sender.pop(sender)
            self._resize(staged, 0)
            self._expiries.pop(staged, 0)
            if not by_sender:
                del self._by_key[key]

    def release(self, key: str, revision: int) -> None:
        """Drops what is staged with this revision, because it is about to be stored."""
        for sender, staged in list(self._by_key.get(key, {}).items()):
            if staged.large.revision == revision:
                self.drop(key, sender)

    def expire(self) -> None:
        now = self._clock.now_ms()
        while self._expiries:
            staged = next(iter(self._expiries))
            if now < self._expiries[staged]:
                return
            self.drop(staged.key, staged.sender)
        self._by_key.clear()  # Only this frees the hash tables.
        self._expiries.clear()

    def _add(self, key: str, sender: str, large: Large) -> _Staged:
        staged = self._by_key.setdefault(key, {})[sender] = _Staged(key, sender, large)
        return staged

    def _renew(self, staged: _Staged, sender: str, large: Large) -> None:
        by_sender = self._by_key[staged.key]
        by_sender[sender] = by_sender.pop(staged.sender)
        staged.sender, staged.large = sender, large
        self._expiries[staged] = self._clock.now_ms() + STAGED_MS
        self._expiries.move_to_end(staged)

    def _check_upload(self, key: str, account: str, growth: int) -> None:
        part = self._part(key)
        quota = 0 if self._usage.namespaces.of(key).is_strict else self._usage.limit_of(account)
        if 0 < quota < self._usage.set_aside.get(account, 0) + growth:
            raise ResourceExhausted(
                f"with {format_key(key)}, the unfinished uploads and exports of {account} would exceed its "
                f"max_memory ({quota:,} bytes): finish the others, or raise it in the access file",
                field="upload",
                bound=f"at most {quota} bytes for the application",
            )
        if not part.evicts:
            part.check_client_growth(key, growth)
        self._budget(key).check(account, growth)

    def _resize(self, staged: _Staged, size: int) -> bool:
        growth = size - staged.size
        if not self._part(staged.key).set_aside(growth):
            return False
        staged.size = size
        self.bytes += growth
        if staged.account is not None:
            self._budget(staged.key).charge(staged.account, growth)
            self._usage.charge(staged.account, growth)
        return True

    def _part(self, key: str) -> Store:
        return self._store.parts[self._store.part_of(key)]

    def _budget(self, key: str) -> Budget:
        name, part = self._store.part_of(key), self._part(key)
        if name not in self._uploads:
            limit = part.max_bytes if part.evicts else int(part.max_bytes * (1 - HEADROOM))
            self._uploads[name] = self._budgets.add(f"uploads to {name}" if name else "uploads", limit)
        return self._uploads[name]


def _size(key: str, large: Large) -> int:
    return STAGED_BYTES + text_bytes(key) + large.memory
