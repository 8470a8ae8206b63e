"""What the follower needs of a database."""

from collections.abc import Container, Iterable, Sequence
from contextlib import AbstractContextManager
from typing import Final, Protocol

from cacheservice.tools.follow.kinds import Kinds
from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.problems import Problem
from cacheservice.tools.follow.transactions import Transaction

PATIENCE_SECONDS: Final = 2.0
"""A longer wait is explained."""


class CannotFollow(Exception):
    """The session has to end."""


INDIRECT: Final = (
    "a pooler or proxy may be in between that cannot carry replication; connect to the server itself"
)


class Feed(Protocol):
    """A database's log from now on. Positions in it are integers that grow."""

    name: str
    history: str
    """Names the history in which positions are comparable."""
    server: str
    """Names the running server, as `Source.locate` does."""
    start: int
    retained_bytes: int
    """Log that the server keeps for this feed."""

    @property
    def tables(self) -> Sequence[Table]:
        """Those that the mapping names, and those that its patterns match at present."""

    @property
    def position(self) -> int:
        """Every commit before it has been taken."""

    @property
    def final_position(self) -> int:
        """The position, at most `position`, before which no commit can cause a further flush."""

    @property
    def has_commits(self) -> bool:
        """Whether there are commits that were received, and not yet taken."""

    @property
    def problems(self) -> list[Problem]:
        """What keeps tables from being followed exactly, as of the last `poll`."""

    @property
    def column_kinds(self) -> Kinds:
        """Which values the mapped columns can have, as of the commits taken. A change makes a new object."""

    def receive(self, until: float, skipped: Container[Table]) -> bool:
        """Reads until a time of `time.monotonic`. Returns whether it has read all that has arrived.

        A change of a `skipped` table is not decoded, and flushes it.
        """

    def wait(self, seconds: float) -> None:
        """Waits for more to arrive."""

    def take_visible(self) -> list[Transaction]:
        """Removes and returns the commits that other sessions see."""

    def end(self) -> int:
        """Asks the server where its log ends."""

    def poll(self) -> Transaction:
        """Checks the server, and returns the flushes for what the log does not tell. Called once a second."""

    def sees_past(self) -> bool:
        """Whether all commits before `start` are visible."""

    def version(self, table: Table) -> str | None:
        """Returns what a checkpoint of the table depends on beside the history; None to write none."""

    def awaited(self) -> Iterable[object]:
        """Returns the transactions that hold up invalidations."""

    def explain(self, awaited: object) -> Problem:
        """Says who runs one of those transactions, and how to end the wait."""


class Source(Protocol):
    """A database. Each call makes its own connections."""

    failures: tuple[type[Exception], ...]
    """What its driver raises."""
    default_schema: str

    def server_problems(self) -> list[Problem]:
        """Returns what keeps all tables from being followed."""

    def other_problems(self, tables: Sequence[Table]) -> list[Problem]:
        """Returns the problems of single tables, and what a follower would have to wait for."""

    def locate(self) -> tuple[str, list[Problem]]:
        """Returns the server to which the address leads now, and any signs that writes go elsewhere."""

    def column_kinds(self, tables: Sequence[Table]) -> Kinds:
        """Returns which values the mapped columns can have, also in the tables that patterns match."""

    def open(self, tables: Sequence[Table]) -> AbstractContextManager[Feed]: ...
