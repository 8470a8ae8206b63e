"""The watched keys and queued commands of a connection."""

from contextlib import suppress

from cacheservice.frontends.resp.oversized import are_unconditional, replaced_names
from cacheservice.resp.protocol import ARGUMENT_OVERHEAD, TooLarge
from cacheservice.rpc.server import ConnectionBudget


class MultiState:
    """Holds up to `max_bytes`, which count towards the connection's budget."""

    def __init__(self, budget: ConnectionBudget, max_bytes: int) -> None:
        self.watched: dict[str, int] = {}
        self.commands: list[list[bytes]] = []
        self.has_failed = False
        """Whether WATCH or a command to queue was refused, so that EXEC must fail."""
        self.outdated: list[bytes] | None = None
        """If it has only unconditional writes and became too large, the keys that it would have replaced."""
        self._budget = budget
        self._max_bytes = max_bytes
        self.size = 0

    def charge(self, size: int) -> None:
        """Accounts for `size` more bytes. Raises TooLarge beyond the limit."""
        if self.size + size > self._max_bytes:
            raise TooLarge(f"ERR a transaction must be at most {self._max_bytes} bytes (max_message_bytes)")
        self.size += size
        self._budget.hold(size)

    def overflow(self, refused: list[bytes]) -> None:
        """Fails a transaction for its size, and keeps only the names for `outdated`."""
        if not self.has_failed:
            commands, is_watching = self.commands, bool(self.watched)
            self.clear()
            self.has_failed, self.outdated = True, None if is_watching else []
            for args in commands:
                self.skip(args)
        self.skip(refused)

    def skip(self, args: list[bytes]) -> None:
        """Notes a command of a transaction that has failed."""
        if self.outdated is None or not are_unconditional([args]):
            self.outdated = None
            return
        names = replaced_names(args)
        with suppress(TooLarge):
            self.charge(sum(map(len, names)) + ARGUMENT_OVERHEAD * len(names))
            self.outdated += names

    def clear(self) -> None:
        self.outdated = None
        if self.size:
            self._budget.free(self.size)
        self.watched, self.commands, self.has_failed, self.size = {}, [], False, 0
