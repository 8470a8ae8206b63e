"""Bounds the memory that callers share on a node, and charges each byte to an account.

Each kind of shared state has a `Budget`. State that a caller holds open (a stream, a wait, a queue) is
refused beyond `Budget.room`. State that outlives a call (a tombstone, a lease) is kept in a
`BudgetedTable`, which evicts from the largest account. Either way one application cannot displace the others.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, Generic, TypeVar

from cacheservice.errors import Overloaded

UNRESTRICTED: Final = ""
"""The account of operators and nodes, and of all callers if there is no access file."""

Key = TypeVar("Key")
Value = TypeVar("Value")


def text_bytes(text: str) -> int:
    """Returns an upper bound of the string's memory: one wide character widens all the others."""
    return len(text) if text.isascii() else 4 * len(text)


class Accounts:
    """Maps keys, tags and topics to accounts by their longest known prefix. Immutable.

    Replicas, snapshots and journals do not know who made a write, but all nodes know who may make it.
    """

    def __init__(self, accounts: Mapping[str, str]) -> None:
        """`accounts` has the account of each prefix."""
        self._accounts = dict(accounts)
        self._lengths = sorted({len(prefix) for prefix in accounts}, reverse=True)

    def prefix_of(self, name: str) -> str:
        """Returns the longest known prefix of the name; "" if there is none."""
        for length in self._lengths:
            prefix = name[:length]
            if prefix in self._accounts:
                return prefix
        return ""

    def of(self, name: str) -> str:
        return self._accounts.get(self.prefix_of(name), UNRESTRICTED) if self._lengths else UNRESTRICTED


class Budget:
    """A memory limit for one resource, and the bytes that each application's account uses of it."""

    def __init__(
        self, resource: str, limit: int, on_refusal: Callable[[str, str], None] | None = None
    ) -> None:
        self.resource = resource
        self.limit = limit
        self.total = 0
        self.held: dict[str, int] = {}
        """Bytes in use by account. Accounts that use none are left out."""
        self._on_refusal = on_refusal

    def room(self, account: str) -> int:
        """Returns how many more bytes the account may take; negative if it holds too many.

        An application may hold three quarters of the bytes that the others leave, so the next one always
        finds room (Choudhury and Hahne, "Dynamic Queue Length Thresholds", 1998).
        """
        free = self.limit - self.total
        if account == UNRESTRICTED:
            return free
        own = self.held.get(account, 0)
        return (free + own) * 3 // 4 - own

    def charge(self, account: str, size: int) -> None:
        """Adds `size` bytes to the account, whatever its room. A negative size releases them."""
        self.total += size
        held = self.held.get(account, 0) + size
        if held:
            self.held[account] = held
        else:
            self.held.pop(account, None)

    def take(self, account: str, size: int) -> None:
        """Charges `size` bytes to the account. Raises Overloaded if they exceed its share."""
        if size <= self.room(account):
            self.charge(account, size)
            return
        if account == UNRESTRICTED:
            why = f"this node's {self.limit:,} bytes for {self.resource} are in use"
        else:
            held = self.held.get(account, 0)
            why = (
                f"{account} has used up its share of this node's memory for {self.resource} ({held:,} bytes)"
            )
            if self._on_refusal is not None:
                self._on_refusal(account, self.resource)
        raise Overloaded(why, resource=self.resource)

    @contextmanager
    def taken(self, account: str, size: int) -> Iterator[None]:
        """Takes `size` bytes while the context is active. Raises Overloaded."""
        self.take(account, size)
        try:
            yield
        finally:
            self.charge(account, -size)

    def largest(self) -> str:
        """Returns the account that holds the most bytes."""
        largest, most = UNRESTRICTED, 0
        for account, held in self.held.items():
            if held > most:
                largest, most = account, held
        return largest


class Budgets:
    """All memory budgets of a node, by resource."""

    def __init__(self, on_refusal: Callable[[str, str], None] | None = None) -> None:
        """`on_refusal` is called with the application and the resource for which it had no room."""
        self.accounts = Accounts({})
        """Replaced when the access file changes. Bytes stay with the account that was charged for them."""
        self.by_resource: dict[str, Budget] = {}
        self._on_refusal = on_refusal

    def add(self, resource: str, limit: int) -> Budget:
        """Returns a new budget of `limit` bytes. `resource` names it in errors and metrics."""
        budget = self.by_resource[resource] = Budget(resource, limit, self._on_refusal)
        return budget


class BudgetedTable(Generic[Key, Value]):
    """A mapping whose rows are charged to accounts. Its user removes `victim()` while it `is_overdrawn`.

    So among N accounts, one that holds at most 1/N of the limit never loses a row.
    """

    def __init__(self, budgets: Budgets, resource: str, limit: int) -> None:
        self.rows: OrderedDict[Key, Value] = OrderedDict()
        """The rows, oldest first; read-only. A plain dict is slow to find its first row after removals."""
        self._budgets = budgets
        self._budget = budgets.add(resource, limit)
        self._sizes: dict[str, OrderedDict[Key, int]] = {}
        """The sizes of the rows by account, the oldest first."""

    def put(self, key: Key, value: Value, name: str, size: int) -> None:
        """Adds or replaces a row, as the newest. The account of `name` is charged `size` bytes."""
        self.remove(key)
        account = self._budgets.accounts.of(name)
        sizes = self._sizes.get(account)
        if sizes is None:
            sizes = self._sizes[account] = OrderedDict()
        self.rows[key] = value
        sizes[key] = size
        self._budget.charge(account, size)

    def remove(self, key: Key) -> None:
        """Removes the row, if there is one."""
        if key not in self.rows:
            return
        del self.rows[key]
        if not self.rows:
            self.rows.clear()  # Only this frees the hash table.
        for account, sizes in self._sizes.items():
            if key in sizes:
                self._budget.charge(account, -sizes.pop(key))
                if not sizes:
                    del self._sizes[account]
                return

    @property
    def size(self) -> int:
        """Bytes in all rows."""
        return self._budget.total

    def is_overdrawn(self) -> bool:
        return self._budget.total > self._budget.limit

    def victim(self) -> Key:
        """Returns the key of the oldest row of the largest account. There must be a row."""
        return next(iter(self._sizes[self._budget.largest()]))

    def trim(self) -> None:
        """Evicts rows until the rest is within the budget."""
        while self.is_overdrawn():
            self.remove(self.victim())
