"""The open recalls of exact copies, and the waits for them."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable

from cacheservice.clock import Clock
from cacheservice.node.near_cache.holder import Holder
from cacheservice.telemetry.latency import CALL_WAITS, NEAR_CACHES
from cacheservice.util.eager_future import EagerFuture


class Recall:
    """The recall of a holder's exact copy, in the message with that `number`."""

    def __init__(self, holder: Holder) -> None:
        self.holder = holder
        self.number = holder.next_number
        self.until = holder.exact_until

    def is_confirmed(self) -> bool:
        return self.holder.confirmed >= self.number

    def is_open(self, now: int) -> bool:
        return now < self.until and not self.is_confirmed()


class OpenRecalls:
    """The recalls by key. None is open for longer than a lease, which bounds their number."""

    def __init__(self) -> None:
        self._by_key: OrderedDict[str, list[Recall]] = OrderedDict()

    def add(self, key: str, holders: list[Holder], now: int) -> None:
        """Opens a recall for each holder that has a lease."""
        recalls = [Recall(each) for each in holders if now < each.exact_until]
        if recalls:
            self._by_key[key] = _open_among(self._by_key.pop(key, []), now) + recalls

    def of_keys(self, keys: Iterable[str], now: int) -> list[Recall]:
        self.prune(now)
        found: list[Recall] = []
        for key in keys if self._by_key else ():
            found += _open_among(self._by_key.get(key, []), now)
        return found

    def under(self, prefixes: tuple[str, ...], now: int) -> list[Recall]:
        return self.of_keys([key for key in self._by_key if key.startswith(prefixes)], now)

    def prune(self, now: int) -> None:
        """Forgets the oldest keys, as far as their recalls have ended."""
        while self._by_key:
            key = next(iter(self._by_key))
            if any(each.is_open(now) for each in self._by_key[key]):
                return
            del self._by_key[key]


class Wait:
    """Sets `done` to True once the recalls have ended and `not_before` has come, or to False at `give_up_at`.

    It follows only the recall whose lease is the longest, and then the next. So a confirmation costs the same
    for any number of holders. `on_lapse` gets each recall that has ended unconfirmed, with the timer's delay.
    """

    def __init__(
        self,
        clock: Clock,
        recalls: list[Recall],
        not_before: int,
        give_up_at: int,
        on_lapse: Callable[[Recall, int], None],
    ) -> None:
        self.done: EagerFuture[bool] = EagerFuture()
        self._clock = clock
        self._recalls = sorted(recalls, key=_end_of)
        self._not_before = not_before
        self._give_up_at = give_up_at
        self._on_lapse = on_lapse
        self._callback: Callable[[], None] = self._advance
        self._timer: asyncio.TimerHandle | None = None
        self._due = self._followed_since = clock.now_ms()
        self._call = CALL_WAITS.get()
        if self._call is not None:
            self._call.begin(NEAR_CACHES)
        self._advance()

    def _advance(self) -> None:
        now, recalls = self._clock.now_ms(), self._recalls
        self._stop_following(now)
        while recalls and not recalls[-1].is_open(now):
            recall = recalls.pop()
            if not recall.is_confirmed():
                self._on_lapse(recall, now - self._due)
        until = max(self._not_before, recalls[-1].until if recalls else 0)
        if now >= min(until, self._give_up_at):
            if self._call is not None:
                self._call.end(NEAR_CACHES)
            if not self.done.done():
                self.done.future.set_result(now >= until)
            return
        if recalls:
            recalls[-1].holder.on_confirmation[self._callback] = None
        self._due = min(until, self._give_up_at)
        self._timer = asyncio.get_running_loop().call_later((self._due - now) / 1_000, self._callback)

    def _stop_following(self, now: int) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._recalls:
            holder = self._recalls[-1].holder
            holder.on_confirmation.pop(self._callback, None)
            holder.delayed(min(now, self._due) - self._followed_since)
        self._followed_since = now


def _open_among(recalls: list[Recall], now: int) -> list[Recall]:
    return [each for each in recalls if each.is_open(now)]


def _end_of(recall: Recall) -> int:
    return recall.until
