"""Bounds the memory that callers share on a node, and charges each byte to an application's *account*.

Each kind of shared state has a `Budget`, which counts towards max_memory through the `MemoryAccount`. *Held*
state, which a caller holds open (a stream, a wait, a queue), is refused beyond `Budget.room`. State that
outlives a call (a tombstone, a lease) is kept in *tables*, which evict from the largest account. All held
state shares one limit, and so do all tables. Either way one application cannot displace the others.

Tables take their memory from everybody's entries, so a quota also limits the rows that its writes leave.

A result for retries takes about 450 bytes plus its reply.

An application may hold three quarters of the room that the others leave. Held state has these limits. Beyond
them a call gets RESOURCE_EXHAUSTED, unless the table says otherwise:

    open calls               about 6,000, or 3,000 beside many long Redis pipelines
    waiting calls            as many again: those that wait for loads, elements or events
    pop waiters              64 MiB
    watch events             32 MiB; the oldest become a gap
    topic messages           64 MiB, or 8 times max_value_bytes if that is more; the oldest become a gap
    watchers, subscribers    1,000 and 10,000
    lease waiters            128 MiB; a plain read is answered without waiting
    awaited keys             half of max_in_flight; likewise
    near caches' writes      half of max_in_flight, which their namespaces share as applications do
    near caches              64 MiB; a further one keeps no copies
    holders of keys          64 MiB; the oldest copies are recalled
    tracking clients         64 MiB; a near cache behind a proxy serves no copies
    readers of keys          64 MiB; these and Redis clients drop their oldest copies
    tracked keys             32 MiB; Redis clients drop their oldest copies
    uploads                  what clients may fill of the namespace's memory
    pinned collections       a quarter of max_memory; an export reads one large collection at a time
    announced invalidations  16 MiB; UNAVAILABLE
    unswept invalidations    32 MiB; UNAVAILABLE
    unconfirmed transactions 16 MiB for all callers, and 32 MiB on a replica for its primaries
    export indexes           16 MiB for all callers; an export takes more passes

The tables share a sixth of max_memory. The times of the last changes take a fixed 4 % of that, and at most
3 MiB. When another table drops a row:

    tombstones               callers notice nothing
    fences                   older loads under that prefix store nothing
    completion records       older retries get OUTCOME_UNKNOWN
    leases                   the load stores nothing
    loaded values            the callers that waited load themselves (at most 12 MiB)
    recent loads             a scan for them looks at all entries (4 MiB)
    unstored, delayed loads  a key that was paused is loaded again (4 MiB each)
    redis watches            EXEC replies nil if its WATCH found the key missing (8 MiB)
    open, used cursors       an HSCAN, SSCAN or ZSCAN starts over (4 and 1 MiB)
    redis loads              a Redis client may wait in vain for a load (1 MiB)
    deltas                   a node that is behind gets the whole collection (8 MiB)
    scripts                  the client gets NOSCRIPT (4 MiB)
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, Generic, TypeVar

from cacheservice.errors import Overloaded
from cacheservice.store.account import MIN_HELD_BYTES, MemoryAccount

UNRESTRICTED: Final = ""
"""The account of operators and nodes, and of all callers if there is no access file."""
MAX_TABLE_BYTES = 64 << 20
"""Limit for a single table on a large node, so that growing or listing it does not hold up the node."""
_STEP_SHIFT: Final = 10
_MAX_STEP_BYTES: Final = 8 << 10
"""Tables evict 1/1024 of their common limit at a time, and at most this many bytes.

They do not evict row by row, because choosing a victim costs more than dropping a row.
"""
QUOTA_PART: Final = 4
"""An application's rows take at most one part in so many of its quota, beside its entries."""
MIN_QUOTA_TABLE_BYTES: Final = 1 << 20
"""What they may take under any quota. With less, a batch of writes would evict its own results."""
_CHECK_BYTES: Final = 32 << 10
"""Quotas are checked after this many bytes of new rows, because that takes time for each application."""

Key = TypeVar("Key")
Value = TypeVar("Value")


def text_bytes(text: str) -> int:
    """Returns an upper bound of the string's memory: one wide character widens all the others."""
    return len(text) if text.isascii() else 4 * len(text)


class Accounts:
    """Maps keys, tags and topics to accounts by their longest known prefix. Immutable.

    Replicas, snapshots and journals do not know who made a write, but all nodes know who may make it.
    """

    def __init__(
        self,
        accounts: Mapping[str, str],
        applications: Iterable[str] = (),
        quotas: Mapping[str, int] | None = None,
    ) -> None:
        """`accounts` has the account of each prefix, and `quotas` the max_memory of those that have one."""
        self.table_limits = {
            account: max(MIN_QUOTA_TABLE_BYTES, size // QUOTA_PART)
            for account, size in (quotas or {}).items()
        }
        """The bytes that each account with a quota may have in the tables under quotas."""
        self.applications = frozenset(applications)
        """The callers that have an account of their own, under their name."""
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
        self,
        resource: str,
        limit: int,
        on_refusal: Callable[[str, str], None] | None = None,
        on_charge: Callable[[int], None] | None = None,
    ) -> None:
        self.resource = resource
        self.limit = limit
        self.total = 0
        self.held: dict[str, int] = {}
        """Bytes in use by account. Accounts that use none are left out."""
        self.evict: Callable[[str], bool] | None = None
        """Evicts an account's oldest row, if the resource has rows. Returns False if that one must stay."""
        self.is_exempt = False
        """Whether the table keeps all its rows for now, and they displace no others."""
        self.is_under_quotas = False
        """Whether the table counts towards `Accounts.table_limits`: each write leaves a row in it.

        The origin would pay for evicted leases, and all applications for evicted range tombstones.
        """
        self._on_refusal = on_refusal
        self._on_charge = on_charge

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

    def is_exceeded(self) -> bool:
        """Whether the largest account must give up some of its bytes."""
        return self.total > self.limit

    def charge(self, account: str, size: int) -> None:
        """Adds `size` bytes to the account, whatever its room. A negative size releases them."""
        self.total += size
        held = self.held.get(account, 0) + size
        if held:
            self.held[account] = held
        else:
            self.held.pop(account, None)
        if self._on_charge is not None:
            self._on_charge(size)

    def resize(self, total: int) -> None:
        """Sets the bytes of a resource that only the node itself uses."""
        self.charge(UNRESTRICTED, total - self.total)

    def take(self, account: str, size: int) -> None:
        """Charges `size` bytes to the account. Raises Overloaded if they exceed its share."""
        self.check(account, size)
        self.charge(account, size)

    def check(self, account: str, size: int) -> None:
        """Raises Overloaded if `size` more bytes would exceed the account's share."""
        if size <= self.room(account):
            return
        if account == UNRESTRICTED:
            limit = self.total + self.room(account)
            why = f"this node's {max(0, limit):,} bytes for {self.resource} are in use"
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


class _HeldBudget(Budget):
    """The budget of one kind of held state, which also needs room in the `common` budget of all kinds.

    In the common budget, an application has one account for all kinds. Unrestricted use has one account for
    each kind, so that no kind leaves the others without room.
    """

    def __init__(
        self,
        resource: str,
        limit: int,
        on_refusal: Callable[[str, str], None] | None,
        common: Budget,
        memory: MemoryAccount,
    ) -> None:
        super().__init__(resource, limit, on_refusal, memory.charge_held)
        self._common = common
        self._memory = memory
        self._kind = f" {resource}"
        """Its account in the common budget."""

    def room(self, account: str) -> int:
        return min(super().room(account), self._common_room(account))

    def is_exceeded(self) -> bool:
        return self.total > self.limit or (self.total > 0 and self._common_room(self.largest()) < 0)

    def charge(self, account: str, size: int) -> None:
        super().charge(account, size)
        self._common.charge(account or self._kind, size)

    def _common_room(self, account: str) -> int:
        unrefusable = self._memory.held - self._common.total
        self._common.limit = max(MIN_HELD_BYTES, self._memory.held_limit - unrefusable)
        return self._common.room(account or self._kind)


class Budgets:
    """All memory budgets of a node, by resource. A resource's name appears in errors and metrics."""

    def __init__(self, on_refusal: Callable[[str, str], None] | None = None) -> None:
        """`on_refusal` is called with the application and the resource for which it had no room."""
        self.accounts = Accounts({})
        """Replaced when the access file changes. Bytes stay with the account that was charged for them."""
        self.memory = MemoryAccount()
        """The shard replaces it with that of its store, before anything is counted."""
        self.by_resource: dict[str, Budget] = {}
        self._tables: dict[str, Budget] = {}
        self._held = Budget("held state", 0)
        self._checked = 0
        """`MemoryAccount.charged` when the quotas were last checked."""
        self._on_refusal = on_refusal

    def add(self, resource: str, limit: int, on_charge: Callable[[int], None] | None = None) -> Budget:
        """Returns a new budget of `limit` bytes. It counts towards max_memory only through `on_charge`."""
        budget = self.by_resource[resource] = Budget(resource, limit, self._on_refusal, on_charge)
        return budget

    def add_held(self, resource: str, limit: int) -> Budget:
        """Returns a new budget for held state, of `limit` bytes, or less on a small node.

        What a node cannot refuse goes straight to `MemoryAccount.charge_held`, and leaves these less room.
        """
        limit = min(limit, self.memory.max_held_bytes)
        budget = _HeldBudget(resource, limit, self._on_refusal, self._held, self.memory)
        self.by_resource[resource] = budget
        return budget

    def add_table(
        self, resource: str, evict: Callable[[str], bool] | None, limit: int = MAX_TABLE_BYTES
    ) -> Budget:
        """Returns a new budget for a table, which must call `trim` when it has grown. See `Budget.evict`."""
        limit = min(limit, MAX_TABLE_BYTES, self.memory.max_table_bytes)
        budget = self.add(resource, limit, self.memory.charge_tables)
        budget.evict, self._tables[resource] = evict, budget
        return budget

    def trim(self, grown: Budget | None = None) -> None:
        """Evicts rows until `grown` is within its own limit, and all tables are within their common one.

        The account with the most bytes loses the oldest rows of its largest table. So among N accounts, one
        that holds at most 1/N of the limit loses rows only to its own quota, and likewise among its tables.
        """
        if grown is not None:
            while grown.is_exceeded() and _evict(grown, grown.largest(), 1):
                pass
        growth = self.memory.charged - self._checked
        if growth >= _CHECK_BYTES:
            self._checked += growth
            for account, limit in self.accounts.table_limits.items():
                # Outpaces any writer, but does not hold up the node when a quota is lowered.
                self._trim_account(account, limit, 2 * growth)
        if self.memory.tables <= self.memory.table_limit:
            return
        tables = [table for table in self._tables.values() if not table.is_exempt]
        pinned: set[tuple[str, str]] = set()
        while sum([table.total for table in tables]) > self.memory.table_limit:
            victim = _victim(tables, pinned)
            if victim is None:
                return
            table, account = victim
            if not _evict(table, account, min(self.memory.table_limit >> _STEP_SHIFT, _MAX_STEP_BYTES)):
                pinned.add((table.resource, account))

    def _trim_account(self, account: str, limit: int, max_bytes: int) -> None:
        """Evicts up to `max_bytes` of the account's rows beyond `limit`, from its largest tables.

        Rows that must stay end it, so that they do not empty the account's smaller tables.
        """
        tables = [table for table in self._tables.values() if account in table.held and table.is_under_quotas]
        sizes = [table.held[account] for table in tables]
        left = max(limit, sum(sizes) - max_bytes)
        while sum(sizes) > left and _evict(tables[sizes.index(max(sizes))], account, _MAX_STEP_BYTES):
            sizes = [table.held.get(account, 0) for table in tables]


def _victim(tables: list[Budget], pinned: set[tuple[str, str]]) -> tuple[Budget, str] | None:
    """Returns the largest account, with its largest table. The `pinned` resources and accounts are spared."""
    totals: dict[str, int] = {}
    for table in tables:
        for account, held in table.held.items():
            totals[account] = totals.get(account, 0) + held
    victim, most = None, (0, 0)
    for table in tables:
        for account, held in table.held.items():
            if (totals[account], held) > most and (table.resource, account) not in pinned:
                victim, most = (table, account), (totals[account], held)
    return victim


def _evict(table: Budget, account: str, size: int) -> bool:
    """Evicts the account's rows of about `size` bytes, and at least one. Returns False if one must stay."""
    left = max(0, table.held[account] - max(1, size))
    while table.held.get(account, 0) > left:
        if table.is_exempt or table.evict is None or not table.evict(account):
            return False
    return True


class BudgetedTable(Generic[Key, Value]):
    """A mapping whose rows are charged to accounts. Its user calls `trim` after adding some."""

    def __init__(
        self,
        budgets: Budgets,
        resource: str,
        limit: int = MAX_TABLE_BYTES,
        on_evict: Callable[[Key], None] | None = None,
        is_held: bool = False,
    ) -> None:
        """`on_evict` is called in place of `remove` for a row that has to go, and must remove it.

        With `is_held`, the rows are held state, and only this table's own `trim` evicts them.
        """
        self.rows: OrderedDict[Key, Value] = OrderedDict()
        """The rows, oldest first; read-only. A plain dict is slow to find its first row after removals."""
        self._budgets = budgets
        self._budget = (
            budgets.add_held(resource, limit) if is_held else budgets.add_table(resource, None, limit)
        )
        self._budget.evict = self._evict_oldest
        self._on_evict = on_evict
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

    def can_hold(self, size: int) -> bool:
        """Whether a row of that size is within the table's limit."""
        return size <= self._budget.limit

    def trim(self) -> None:
        """Evicts rows, perhaps of other tables; see `Budgets.trim`."""
        self._budgets.trim(self._budget)

    def _evict_oldest(self, account: str) -> bool:
        key = next(iter(self._sizes[account]))
        if self._on_evict is None:
            self.remove(key)
        else:
            self._on_evict(key)
        return True
