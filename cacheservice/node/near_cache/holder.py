"""What a node knows of one client's near cache: its lease, and the recalls that it has not confirmed."""

from collections.abc import Callable
from typing import Final, NamedTuple

from cacheservice.node.memory.budgets import Budget, text_bytes

LEASE_MS: Final = 1_500
"""Lease for the copies that are not exact. With the time in which nodes may not know that they are cut off,
it gives the guarantee of two seconds."""
EXACT_LEASE_MS: Final = 130
"""Lease for exact copies, and so the longest wait of a write. After an invalidation's sweep, which has a
quarter of the time, it still fits into MIN_FAILURE_WAIT_MS."""
MAX_UNSENT_BYTES: Final = 512 << 10
"""Size of the recalled keys that may wait for one holder. Beyond it, the holder must drop all its copies."""
KEY_BYTES: Final = 64
"""Approximate size of a key that waits, without its text."""
LATE_MS: Final = 10
"""From this wait on, a write counts as delayed by a holder."""
MAX_LAPSES: Final = 5
SUSPENSION_MS: Final = 60_000
"""A holder that lets writes wait out MAX_LAPSES leases within this time gets no exact copies for as long."""


class RecallMessage(NamedTuple):
    """The fields of `Recall` in driver.proto."""

    number: int
    keys: list[str]
    is_all: bool
    ends_leases: bool


class Holder:
    """One stream of a client. Times are those of `Clock.now_ms`.

    It gets one message of recalls at a time. Further keys wait for its confirmation, or for its next lease.
    """

    def __init__(self, account: str, budget: Budget, send: Callable[[RecallMessage], None]) -> None:
        self.name = ""
        """How operators know it."""
        self.account = account
        self.is_connected = True
        self.has_inexact = False
        """Whether it has got a copy that is not exact."""
        self.rows = 0
        """Number of rows of the table that name it."""
        self.lease_until = 0
        self.exact_until = 0
        self.confirmed = 0
        """The number of the last message that it has confirmed."""
        self.on_confirmation: dict[Callable[[], None], None] = {}
        """Callbacks, each of which is called once."""
        self.lapses = 0
        """Number of its leases that writes have had to wait out."""
        self.delayed_writes = self.delay_ms = 0
        self.suspended_until = 0
        self._budget = budget
        self._send = send
        self._sent = 0
        self._unsent: list[str] = []
        self._unsent_bytes = 0
        self._must_drop_all = False
        self._knows_of_end = False
        self._lapsed_at: list[int] = []

    @property
    def next_number(self) -> int:
        """The number of the message that will carry what is recalled now."""
        return self._sent + 1

    def grant(self, now: int, lease_ms: int, exact_lease_ms: int) -> None:
        self.lease_until = max(self.lease_until, now + lease_ms)
        self.exact_until = max(self.exact_until, now + exact_lease_ms)
        self._knows_of_end = False

    def recall(self, key: str) -> None:
        if self._must_drop_all or not self.is_connected:
            return
        size = KEY_BYTES + text_bytes(key)
        if size > min(MAX_UNSENT_BYTES - self._unsent_bytes, self._budget.room(self.account)):
            self.recall_all()
            return
        self._budget.charge(self.account, size)
        self._unsent_bytes += size
        self._unsent.append(key)

    def recall_all(self) -> None:
        self._forget_unsent()
        self._must_drop_all = True

    def take_recalls(self, ends_leases: bool = False) -> RecallMessage | None:
        """Returns what waits, if anything. The caller must send it."""
        if not (self._unsent or self._must_drop_all):
            return None
        self._sent += 1
        message = RecallMessage(self._sent, self._unsent, self._must_drop_all, ends_leases)
        self._forget_unsent()
        self._must_drop_all = False
        return message

    def send_recalls(self, now: int) -> None:
        """Sends what waits, if it is due. Without a lease, only one message is: its clocks may have stood."""
        if self.confirmed < self._sent or self._knows_of_end or not self.is_connected:
            return
        has_ended = now >= self.exact_until and not (self.has_inexact and now < self.lease_until)
        message = self.take_recalls(has_ended)
        if message is not None:
            self._knows_of_end = has_ended
            self._send(message)

    def confirm(self, number: int) -> None:
        if number > self.confirmed:
            self.confirmed = min(number, self._sent)
            self._notify()

    def release(self) -> None:
        """Takes note that the holder has dropped all its copies and leases."""
        self._forget_unsent()
        self._must_drop_all = False
        self.lease_until = self.exact_until = 0
        self.confirmed = self._sent = self._sent + 1
        self._notify()

    def disconnect(self) -> None:
        self.is_connected = False
        self._forget_unsent()

    def is_gone(self, now: int) -> bool:
        """Whether no recall can concern it any more."""
        return not self.is_connected and now >= self.exact_until

    def delayed(self, wait_ms: int) -> None:
        """Takes note that a write has waited so long for its confirmation."""
        if wait_ms >= LATE_MS:
            self.delayed_writes += 1
            self.delay_ms += wait_ms

    def lapsed(self, at: int) -> bool:
        """Counts a lease that ended `at` that time while a write waited. Returns whether that suspends it."""
        if self._lapsed_at and at <= self._lapsed_at[-1]:
            return False
        self.lapses += 1
        self._lapsed_at = [*self._lapsed_at[1 - MAX_LAPSES :], at]
        if len(self._lapsed_at) < MAX_LAPSES or at - self._lapsed_at[0] >= SUSPENSION_MS:
            return False
        self.suspended_until = at + SUSPENSION_MS
        return True

    def _notify(self) -> None:
        callbacks, self.on_confirmation = self.on_confirmation, {}
        for callback in callbacks:
            callback()

    def _forget_unsent(self) -> None:
        if self._unsent:
            self._budget.charge(self.account, -self._unsent_bytes)
            self._unsent, self._unsent_bytes = [], 0
