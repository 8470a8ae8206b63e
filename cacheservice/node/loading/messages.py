"""What nodes send each other to lend the permits of an origin. permits.py has the rules."""

from typing import NamedTuple, Protocol


class Demand(NamedTuple):
    """A node's loads of one origin; `PermitReport` in peer.proto describes the fields."""

    running: int
    waiting: int
    queries: tuple[int, ...] = ()
    waiting_queries: tuple[int, ...] = ()
    woken: int = 0


class Report(NamedTuple):
    """What a node tells the lender; see `PermitReport` in peer.proto."""

    number: int
    loan_number: int
    lent: int
    held: int
    demand: Demand


class Loan(NamedTuple):
    """What the lender tells one node; see `PermitLoan` in peer.proto."""

    number: int
    lent: int
    is_block: bool
    is_full: bool
    fair_share: int
    counted_elsewhere: tuple[int, ...]


class WaitingCall(Protocol):
    """The call of a client that may have to wait for a load."""

    def wait_apart(self) -> None:
        """Keeps the call from taking the place of the loader's write. Raises Overloaded."""
