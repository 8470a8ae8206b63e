"""The watched keys and queued commands of a connection."""

from __future__ import annotations

from cacheservice.resp.protocol import Error
from cacheservice.rpc.server import ConnectionBudget


class MultiState:
    """Holds up to `max_bytes`, which count towards the connection's budget."""

    def __init__(self, budget: ConnectionBudget, max_bytes: int) -> None:
        self.watched: dict[str, int] = {}
        self.commands: list[list[bytes]] = []
        self.has_failed = False
        """Whether WATCH or a command to queue was refused, so that EXEC must fail."""
        self._budget = budget
        self._max_bytes = max_bytes
        self._bytes = 0

    def charge(self, size: int) -> None:
        """Accounts for `size` more bytes. Raises Error beyond the limit."""
        if self._bytes + size > self._max_bytes:
            raise Error(f"ERR a transaction must be at most {self._max_bytes} bytes (max_message_bytes)")
        self._bytes += size
        self._budget.hold(size)

    def clear(self) -> None:
        if self._bytes:
            self._budget.free(self._bytes)
        self.watched, self.commands, self.has_failed, self._bytes = {}, [], False, 0
