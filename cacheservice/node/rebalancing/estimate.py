"""Tells operators how much of a handoff is done, and how long the rest will take. Nothing else depends on it.

Each node measures its own part, and reports that in its responses to heartbeats. A handoff ends with its
slowest part, so every node gives the least share and the longest time that it has heard of.
"""

import logging
from collections import deque
from collections.abc import Collection
from typing import Protocol

from cacheservice.errors import format_names
from cacheservice.node.cluster.messages import Estimate, Status
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.rebalancing.plan import Round

_log = logging.getLogger(__name__)

LOG_MS = 5_000
STUCK_MS = 10_000
"""Time without any progress after which a handoff counts as stalled."""
MIN_WINDOW_MS = 1_000
MAX_WINDOW_MS = 20_000
"""The speed is that of the recent past, because it changes with the clients' load."""
MIN_SHARE = 0.05
SLOW_WINDOW_MS = 10_000
"""A shorter window must cover MIN_SHARE of the work, because the first round takes long to get going."""
ALMOST_DONE = 0.99
BYTES_PER_ENTRY = 500
"""Roughly the size that doubles the time to send an entry."""


def _work(entries: int, size: int) -> float:
    """Returns the time to send entries of `size` bytes in all, as a multiple of that for an empty one."""
    return entries + size / BYTES_PER_ENTRY


def describe(estimate: Estimate) -> str:
    """Returns words such as "42 % done, about 12 s left"."""
    done = f"{int(100 * estimate.done)} % done"
    if estimate.obstacle:
        return f"{done}, waiting: {estimate.obstacle}"
    if estimate.left_ms is None:
        return f"{done}, time left not known yet"
    if not estimate.left_ms:
        return f"{done}, finishing"
    seconds = max(1, round(estimate.left_ms / 1_000))
    return (
        f"{done}, about {seconds} s left"
        if seconds < 120
        else f"{done}, about {round(seconds / 60)} min left"
    )


class TransferCounts(Protocol):
    """The running counts of `Transfer`."""

    accepted: int

    @property
    def staged_parts(self) -> int: ...


class HandoffMeter:
    """Measures a node's part of one handoff, in two phases: it verifies its entries, and then sends them.

    Verifying is slow for the entries that may be outdated, and sending only for the others. So the share of
    the former is the weight of the first phase.
    """

    def __init__(self, node_id: str, handoff: int, sender: TransferCounts) -> None:
        self.obstacle = ""
        """Why the last attempt has failed, until another makes progress."""
        self.entries_left = 0
        """Number of selected entries that are not visited yet or were refused, at most."""
        self._node_id = node_id
        self._handoff = handoff
        self._sender = sender
        self._accepted_before = self._accepted_before_round = sender.accepted
        self._taken = sender.accepted + sender.staged_parts
        self._to_verify = self._walked = self._out_of_sync = 0
        self._round_copies = 0
        self._to_move = self._moved = self._round_work = 0.0
        """In the unit of `_work`."""
        self._is_finishing = self._had_obstacle = False
        self._done = 0.0
        self._advanced_at: int | None = None
        """None if there was progress since the last reading."""
        self._samples: deque[tuple[int, float]] = deque()
        """Times, and the share of the current phase that was done at each."""

    @property
    def sent(self) -> int:
        return self._sender.accepted - self._accepted_before

    def verified(self, walked: int, out_of_sync: int, stored: int) -> None:
        """Counts `walked` more of the `stored` entries, of which `out_of_sync` may have been outdated."""
        self._walked += walked
        self._out_of_sync += out_of_sync
        self._to_verify = max(self._to_verify or stored, self._walked)
        self.advanced()

    def selected(self, entries: int) -> None:
        """Counts more entries that have a receiver."""
        self.entries_left += entries

    def sending_begins(self, mean_bytes: int, share: float = 1.0) -> None:
        """The selected entries are from this `share` of those that the handoff has yet to send."""
        selected = _work(max(1, self.entries_left), self.entries_left * mean_bytes)
        self._to_move = self._moved + selected / share
        self._samples.clear()

    def round_began(self, round_: Round, *, is_repeat: bool) -> None:
        """`is_repeat` says that all entries have had their first visit."""
        self._round_work = _work(len(round_.keys), round_.bytes)
        self._round_copies = sum(
            len(keys) for (_, in_sync), keys in round_.by_receiver.items() if not in_sync
        )
        self._accepted_before_round, self._is_finishing = self._sender.accepted, is_repeat

    def round_ended(self, visited: int, refused: int) -> None:
        """Takes the number of `entries_left` that the round had, and of entries to be offered again."""
        self.entries_left += refused - visited
        self._moved += self._round_work
        self._round_work = 0.0
        self.advanced()

    def advanced(self) -> None:
        self.obstacle, self._advanced_at = "", None

    def read(self, now: int, pause: str, *, is_complete: bool) -> Estimate:
        """Call it at every heartbeat. `pause` says why the node may not work, if so."""
        if is_complete:
            return Estimate(self._handoff, 1.0, 0)
        taken = self._sender.accepted + self._sender.staged_parts
        has_sent, self._taken = taken > self._taken, taken
        if has_sent and self._had_obstacle:  # Otherwise the entries may be from before the failure.
            self.obstacle = ""
        self._had_obstacle = bool(self.obstacle)
        if self._advanced_at is None or has_sent or pause:
            self._advanced_at = now
        weight, sent = self._out_of_sync / max(1, self._to_verify), self._share_sent()
        self._done = min(ALMOST_DONE, max(self._done, weight + (1 - weight) * sent))
        if obstacle := pause or self.obstacle:
            self._samples.clear()
            return Estimate(self._handoff, self._done, None, obstacle)
        if now - self._advanced_at >= STUCK_MS:
            return Estimate(self._handoff, self._done, None, f"{self._node_id} makes no progress")
        return Estimate(self._handoff, self._done, self._left_ms(now))

    def _share_sent(self) -> float:
        if self._is_finishing or not self._to_move:
            return float(self._is_finishing)
        # At a low rate, a round takes many seconds.
        of_round = min(
            1.0, (self._sender.accepted - self._accepted_before_round) / max(1, self._round_copies)
        )
        moved = self._moved + of_round * self._round_work
        return ALMOST_DONE * moved / max(self._to_move, self._moved + self._round_work)

    def _left_ms(self, now: int) -> int | None:
        if self._is_finishing:
            return 0
        if not self._to_move and 2 * self._out_of_sync <= self._walked:
            return None  # Most of the work is in the second phase.
        share = self._share_sent() if self._to_move else self._walked / self._to_verify
        samples = self._samples
        if not samples or share > samples[-1][1]:
            samples.append((now, share))
        while len(samples) > 2 and samples[0][0] < now - MAX_WINDOW_MS:
            samples.popleft()
        (began, first), (ended, last) = samples[0], samples[-1]
        is_known = ended - began >= (MIN_WINDOW_MS if last - first >= MIN_SHARE else SLOW_WINDOW_MS)
        return round((1 - last) * (now - began) / (last - first)) if is_known else None


class Estimator:
    """Combines the parts of all members, and logs the result."""

    def __init__(self, node_id: str, ownership: Ownership, unreachable: Collection[str]) -> None:
        self.own = Estimate()
        """This node's part of the latest handoff."""
        self.cluster: Estimate | None = None
        """None unless this node takes part in a handoff."""
        self._node_id = node_id
        self._ownership = ownership
        self._unreachable = unreachable
        self._parts: dict[str, Estimate] = {}
        self._has_entries = False
        self._done = 0.0
        self._began_at = self._working_at = 0
        self._logged_at: int | None = None

    def learn(self, node_id: str, status: Status) -> None:
        if self.cluster is not None and status.progress.estimate.handoff == self.cluster.handoff:
            self._parts[node_id] = status.progress.estimate
            self._has_entries |= status.entries > 0

    def update(self, now: int, meter: HandoffMeter, entries: int, pause: str, completed: int) -> None:
        """Call it at every heartbeat and term. `completed` is `Handoff.completed`."""
        current = self._ownership.configuration
        if not (current.is_moving and self._ownership.joined):
            self.cluster = None
            if self._logged_at is not None and not current.is_moving:
                self._logged_at = None
                moved = f"sent {meter.sent}" if meter.sent else f"has {entries}"
                _log.info(
                    "handoff ended after %.1f s: this node %s entries", (now - self._began_at) / 1_000, moved
                )
            return
        if current.handoff != self.own.handoff:
            self._parts.clear()
            self._began_at = self._working_at = now
            self._done, self._has_entries, self._logged_at = 0.0, False, None
        if not self._ownership.is_well:
            pause = f"{self._node_id} has yet to get the writes that it missed"
        self.own = self._parts[self._node_id] = meter.read(
            now, pause, is_complete=completed == current.handoff
        )
        self.cluster = self._combined(now)
        self._has_entries |= entries > 0
        is_brief = current.is_partial and now - self._began_at < LOG_MS
        if (
            self._has_entries
            and not is_brief
            and (self._logged_at is None or now - self._logged_at >= LOG_MS)
        ):
            _log.info("handoff%s: %s", " began" if self._logged_at is None else "", describe(self.cluster))
            self._logged_at = now

    def _combined(self, now: int) -> Estimate:
        current = self._ownership.configuration
        parts = [self._parts.get(each, Estimate()) for each in sorted(current.members)]
        least = min(each.done for each in parts)
        self._done = min(ALMOST_DONE, max(self._done, least))
        obstacles = [each.obstacle for each in parts if each.obstacle]
        if away := [
            name for name, each in current.records.items() if not each.joined or name in self._unreachable
        ]:
            obstacles.insert(0, f"{format_names(away)} {'is' if len(away) == 1 else 'are'} away")
        if least < 1:
            self._working_at = now
        elif current.lagging:
            obstacles.append(f"{format_names(sorted(current.lagging))} must catch up first")
        elif now - self._working_at >= STUCK_MS:
            obstacles.append("all entries are sent, but the nodes have not agreed on the new ring")
        if obstacles:
            return Estimate(current.handoff, self._done, None, obstacles[0])
        times = [each.left_ms for each in parts if each.left_ms is not None]
        return Estimate(current.handoff, self._done, max(times) if len(times) == len(parts) else None)
