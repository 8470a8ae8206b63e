"""Collects what a loader has read from, which decides whether its value may be shared, and with which age."""

from contextvars import ContextVar
from math import inf
from typing import Final, Self

from cacheservice.client.transactions.statements import Level
from cacheservice.client.transactions.transaction import Transaction
from cacheservice.rpc.channel import real_time

READS_UNCOMMITTED: Final = "its connection may be at READ UNCOMMITTED"


class Reads:
    """Surrounds a loader. What a loader within it reads counts for both."""

    def __init__(self, *, is_hidden: bool = False) -> None:
        """With `is_hidden`, it counts for no loader around this one."""
        self._is_hidden = is_hidden
        self.since = inf
        """The earliest `real_time` whose rows it may have seen, if that is known to precede a query."""
        self._withheld = ""
        self._transactions: set[Transaction] = set()
        self._began = real_time()
        self._is_open = True

    def __enter__(self) -> Self:
        self._outer = _AROUND.set(() if self._is_hidden else (*_open_reads(), self))
        return self

    def __exit__(self, *_: object) -> None:
        self._is_open = False  # A task that the loader has started keeps the variable.
        _AROUND.reset(self._outer)

    def writers(self) -> list[Transaction]:
        """Returns the open transactions whose uncommitted rows it may have seen."""
        return [each for each in self._transactions if each.writes and each.is_open]

    def withheld(self) -> str:
        """Says why the value must never be shared, not even after a commit; otherwise it is empty."""
        for each in self._transactions:
            # A transaction that the loader has both begun and rolled back is its own business.
            if each.writes and not (each.is_open or each.has_committed) and each.began < self._began:
                return "it was rolled back during the load"
        return self._withheld or ("it has written to several databases" if len(self.writers()) > 1 else "")


_AROUND: Final[ContextVar[tuple[Reads, ...]]] = ContextVar("cacheservice_reads", default=())


# ruff: disable[SLF001]
def _open_reads() -> list[Reads]:
    return [each for each in _AROUND.get() if each._is_open]


def is_in_loader() -> bool:
    return bool(_AROUND.get() and _open_reads())


def note_transaction(transaction: Transaction) -> None:
    """Notes that the loaders around the caller, if any, depend on what the transaction has read."""
    if is_in_loader():
        if transaction.level() is Level.READ_UNCOMMITTED:
            withhold(READS_UNCOMMITTED)
        note_read_at(transaction.reads_since())
        for reads in _open_reads():
            reads._transactions.add(transaction)


def note_read_at(time: float) -> None:
    for reads in _open_reads():
        reads.since = min(reads.since, time)


def withhold(cause: str) -> None:
    """Keeps the values of the loaders around the caller from all other callers."""
    for reads in _open_reads():
        reads._withheld = cause


# ruff: enable[SLF001]
