"""Limits the share of a node's time that transactions take, so that other requests do not wait long."""

from typing import Final

PAUSE_RATIO: Final = 0.25
"""Time that is left to other work for each millisecond of transactions."""
SLOW_PAUSE_RATIO: Final = 0.5
"""Like PAUSE_RATIO, for transactions on slow keys. Transactions on other keys may run in this pause."""
MAX_DEBT_MS: Final = 250
"""Limit of the pause that transactions owe, since one also seems slow if the process was suspended."""
TOLERATED_MS: Final = 10
"""Transactions run without waiting until they owe a pause of this length."""
SLOW_MS: Final = 2
"""A key counts as slow once a transaction on it has taken this long."""
MAX_SLOW_KEYS: Final = 256


class TimeShare:
    """Leaky buckets of the time that transactions owe to other work. Times are in milliseconds."""

    def __init__(self) -> None:
        self._repaid_at = 0.0
        self._slow_repaid_at = 0.0
        self._slow_keys: set[str] = set()

    def is_slow(self, key: str) -> bool:
        return key in self._slow_keys

    def wait_ms(self, key: str, now: int) -> float:
        """Returns how long a transaction on the key has to wait; 0 if it may run."""
        wait = max(0.0, self._repaid_at - now - TOLERATED_MS)
        return max(wait, self._slow_repaid_at - now) if key in self._slow_keys else wait

    def record(self, key: str, began: int, ended: int) -> None:
        if ended == began:
            if self._slow_keys:
                self._slow_keys.discard(key)
            return
        self._repaid_at = _charged(self._repaid_at, began, ended, PAUSE_RATIO)
        if key in self._slow_keys:  # One slow run alone may be the operating system's doing.
            self._slow_repaid_at = _charged(self._slow_repaid_at, began, ended, SLOW_PAUSE_RATIO)
        elif ended - began >= SLOW_MS:
            if len(self._slow_keys) >= MAX_SLOW_KEYS:
                self._slow_keys.clear()
            self._slow_keys.add(key)


def _charged(repaid_at: float, began: int, ended: int, ratio: float) -> float:
    return ended + min(max(0.0, repaid_at - began) + (ended - began) * ratio, float(MAX_DEBT_MS))
