"""Limits the number of clients and their memory.

RESP cannot refuse a command that is still arriving, nor take back a reply. So when pausing is not enough, a
client is disconnected, as with Redis's `maxmemory-clients`. That does not free its commands in execution,
which pile up if they arrive faster than they are replicated. So uploads wait once those take half of the
budget, and all but small commands are refused once they take all of it.
"""

from collections.abc import Callable
from random import SystemRandom
from typing import Final

from cacheservice.rpc.server import ConnectionBudget, MemoryBudget
from cacheservice.server.telemetry.redis_stats import RedisStats

LARGE_BYTES: Final = 64 * 1024
"""Unparsed input beyond which a client may have to wait."""
PATIENCE_SECONDS: Final = 10
"""Time to authenticate; and for which a client may hold scarce memory without making progress."""
_NEVER: Final = 1 << 60
_MIN_EVICTED_BYTES: Final = 8 * 1024
_LONG_UPLOAD_PART: Final = 8
"""An upload waits for the requests in progress once it has one part in so many of the budget."""


class Client:
    """The part of a connection that `Clients` manages."""

    def __init__(self, budget: ConnectionBudget) -> None:
        self.budget = budget
        self.id = 0
        self.account: str | None = None
        """The application that is charged; "" for a trusted client, and None before authentication."""
        self.is_busy = False
        """Whether the client waits for the node."""
        self.executing_bytes = 0
        self.executing_account: str | None = None
        """The size and the account of its commands in execution, which outlive a disconnection."""
        self.age_seconds = 0
        self.idle_seconds = 0
        self.stalled_seconds = 0

    def regulate(self) -> None:
        raise NotImplementedError

    def is_revoked(self) -> bool:
        raise NotImplementedError

    def abort(self) -> None:
        raise NotImplementedError


class Clients:
    """The open connections. At most `limit` are authenticated, and a small reserve of others may try to."""

    def __init__(
        self, limit: int, budget: MemoryBudget, stats: RedisStats, affordable: Callable[[], int]
    ) -> None:
        """`affordable` returns the number of clients for which there is memory at present."""
        self.limit = limit
        self._affordable = affordable
        self.budget = budget
        self.by_id: dict[int, Client] = {}
        self._stats = stats
        self._last_id = SystemRandom().randrange(1 << 48)
        """Random, so that an id from another node names no client here."""
        self._admitted: dict[str, dict[Client, None]] = {}
        """By account, the oldest first."""
        self._anonymous: dict[Client, int] = {}
        """The clients that are not admitted, with the age by which they must be."""
        self._uploads: dict[str | None, dict[Client, None]] = {}
        """By account, the clients in the middle of a large command, in the order in which they began."""
        self._executing: dict[str | None, int] = {}
        """The bytes of the commands in execution, for each account that has any."""

    def count_admitted(self) -> int:
        return len(self.by_id) - len(self._anonymous)

    def current_limit(self) -> int:
        return min(self.limit, self._affordable())

    def room(self) -> int:
        """Returns how many connections may be waiting for admission."""
        limit = self.current_limit()
        return max(0, limit - self.count_admitted()) + 8 + limit // 16

    def add(self, client: Client) -> None:
        client.id = self._last_id = self._last_id + 1
        self.by_id[client.id] = client
        self._stats.accepted += 1
        self._stats.connections += 1
        self.await_login(client)

    def await_login(self, client: Client) -> None:
        self._vacate(client)
        self._anonymous.setdefault(client, client.age_seconds + PATIENCE_SECONDS)
        if len(self._anonymous) > self.room():
            self.drop(next(iter(self._anonymous)), "limit")

    def waive_login(self, client: Client) -> None:
        """Lets a client stay without authentication, until newer ones need its room."""
        if client in self._anonymous:
            self._anonymous[client] = _NEVER

    def admit(self, client: Client, account: str) -> bool:
        """Admits a client, or returns False. At the limit, drops a client of the account with the most."""
        if client.id not in self.by_id:
            return False
        own = self._admitted.setdefault(account, {})
        if client.account is None and self.count_admitted() >= self.current_limit():
            largest = max([held for name, held in self._admitted.items() if name], key=len, default=own)
            if len(largest) <= len(own) + 1:
                self._stats.dropped["limit"] += 1
                return False
            self.drop(next(iter(largest)), "limit")
        self._vacate(client)
        self._anonymous.pop(client, None)
        own[client], client.account = None, account
        client.budget.charge_to(account)
        return True

    def remove(self, client: Client) -> None:
        del self.by_id[client.id]
        self._anonymous.pop(client, None)
        self._stats.connections -= 1
        self._vacate(client)

    def drop(self, client: Client, reason: str) -> None:
        self._stats.dropped[reason] += 1
        client.abort()

    def may_upload(self, client: Client, wants_to: bool) -> bool:
        """Whether to read more of a large command. With scarce memory, an account sends one at a time."""
        queue = self._uploads.setdefault(client.account, {})
        if wants_to:
            queue[client] = None
            return not self.budget.is_scarce or (next(iter(queue)) is client and self._has_room(client))
        if client in queue:
            del queue[client]
            self._resume_upload(client.account)
        return False

    def set_executing(self, client: Client, size: int) -> None:
        """Records the bytes of a client's commands that the node executes."""
        if not client.executing_bytes:
            client.executing_account = client.account
        account, change = client.executing_account, size - client.executing_bytes
        client.executing_bytes = size
        if total := self._executing.pop(account, 0) + change:
            self._executing[account] = total
        if change < 0:
            for each in self._uploads:
                self._resume_upload(each)

    def is_overloaded(self, client: Client) -> bool:
        """Whether the client may begin only small commands."""
        return self._exceeds_share(client, self.budget.limit)

    def _exceeds_share(self, client: Client, limit: int) -> bool:
        """Whether others' commands in execution exceed the limit, and those of its account an equal part."""
        own = client.executing_bytes
        return (
            sum(self._executing.values()) - own > limit
            and (self._executing.get(client.account, 0) - own) * len(self._executing) > limit
        )

    def _resume_upload(self, account: str | None) -> None:
        if queue := self._uploads.get(account):
            self.budget.soon(next(iter(queue)).regulate)

    def _has_room(self, client: Client) -> bool:
        """Whether an upload is small, or other work leaves it half of the memory. `tick` asks again."""
        if self._exceeds_share(client, self.budget.limit // 2):
            return False
        if _held(client) <= self.budget.limit // _LONG_UPLOAD_PART:
            return True
        uploaded = sum([_held(each) for queue in self._uploads.values() for each in queue])
        return self.budget.used - uploaded <= self.budget.limit // 2

    def enforce_budget(self) -> None:
        """Drops the client that holds the most memory, if these clients alone overdraw the budget.

        It is also overdrawn while the node forwards or replicates a large write, which no client can help.
        """
        if not self.budget.is_overdrawn_by(0):
            return
        others = self.budget.total - sum(map(_held, self.by_id.values()))
        if self.budget.is_overdrawn_by(-others):
            largest = max(self.by_id.values(), key=_held)
            if _held(largest) >= _MIN_EVICTED_BYTES:
                self.drop(largest, "memory")

    def tick(self) -> None:
        """Drops the clients that lack valid credentials, or sit on scarce memory. Call it once a second."""
        for client in list(self.by_id.values()):
            client.age_seconds += 1
            client.idle_seconds += 1
            if client.account is None:
                if client.age_seconds > self._anonymous.get(client, client.age_seconds):
                    self.drop(client, "credentials")
            elif client.is_revoked():
                self.drop(client, "credentials")
            elif client.is_busy or _held(client) < _MIN_EVICTED_BYTES:
                client.stalled_seconds = 0
            else:
                client.stalled_seconds = min(client.stalled_seconds + 1, client.idle_seconds)
                if client.stalled_seconds > PATIENCE_SECONDS and self.budget.is_scarce:
                    self.drop(client, "memory")
                else:
                    client.regulate()

    def _vacate(self, client: Client) -> None:
        self.may_upload(client, False)
        if client.account is not None:
            del self._admitted[client.account][client]
            client.account = None


def _held(client: Client) -> int:
    return client.budget.held
