"""Lends evictable entries what the measured process leaves of its pod.

The size of the process sets the limit of the evictable entries in a pod. They get their part of `max_memory`,
and four times the amount by which the process is below its target. The target is the pod's limit less its
reserves. This is a proportional controller, and with that gain, a fifth of the unused memory stays free
beside the reserves. An integral term would empty the store if evictions freed no memory.

The work of defragmenter.py is upkeep, which has a third of a busy node's time. A flood of large values can be
faster, so the process also has a *ceiling*: the pod's limit less the reserves for buffers, their copies and
scripts, and less what else the pod holds. Across the last 1/32 of `max_memory` below it (at least 8 MiB), the
limit falls to 5 % of the entries' part, and the node does the same work ahead of requests: for 0.2 ms at a
time at the start of that zone, for 7 ms in its middle, for a quarter of a second at the ceiling, and for
seconds above it. While it is written to, it compares itself with the ceiling every 10 ms.

Once a second, the node reads from its control group (cgroup) what else the kernel charges to the pod: other
processes, dirty pages, and socket buffers, which only version 2 counts. Clean page cache does not count. To
keep the kernel within its reserve, a snapshot is synced every 16 MiB, and a socket takes only 128 KiB that it
cannot send yet. The receive buffer of a client's socket is fixed at 128 KiB too. Linux would enlarge it to
several megabytes, and charge that to the pod even beyond its limit. Receive buffers can fill faster than
evictions return memory, so the node lends less when many clients are connected. Once the loan is zero, it
sets nothing more aside for them.

In these cases, the loan differs.

- No control group with the pod's limit can be read: it assumes that the kernel and the copies take a tenth.
- Several workers: it is bounded by each one's part of the limit, and by its part of what is free.
- Another process fills the control group: it ends. The ceiling falls only as the process shrinks, and not
  below 1.11 times `max_memory` with the program and its connections, so that a neighbour cannot empty the
  cache.
- Other files fill the volume: it shrinks to what the rest of it can snapshot, within 20 seconds.
- A node starts: it is granted before the restore, so that the node has room for all that it held. It is never
  more than could fit below the target.
- The pod's limit is lowered: target and ceiling fall with it, and so does max_memory (lowered_limit.py).
- Nodes have different loans: it concerns only evictable entries, of which the coldest then have one copy.
"""

from collections.abc import Callable
from typing import NamedTuple

from cacheservice.clock import Clock
from cacheservice.server.process.defragmenter import Defragmenter
from cacheservice.server.process.memory import (
    MAX_GROWTH,
    SLACK_BYTES,
    ConnectionMemory,
    cannot_be_freed,
    withhold,
)
from cacheservice.store import Store
from cacheservice.store.account import MemoryAccount
from cacheservice.store.bounds import HEADROOM
from cacheservice.util.scheduler import SLICE_NS
from cacheservice.v1.admin_pb2 import Problem

LOAN_GAIN = 4
"""Bytes that entries are lent for each byte by which the process is below its target. So they get four
fifths of what is unused."""
MEASURE_MS = 1_000
"""Interval at which the pod is measured. Reading its control group takes as long as a slice of upkeep."""
REVIEW_PART = 256
"""The loan is reviewed every MEASURE_MS, and when this part of max_memory has been taken or freed."""
ZONE_PART = 32
MIN_ZONE_BYTES = 8 << 20
"""Width of the zone below the ceiling across which the limit of evictable entries falls to its minimum: one
part in so many of max_memory, and at least these bytes."""
GUARD_GROWTH = 1_250
"""At the start of that zone, where a small pod usually is, `guard` takes no longer than a slice of upkeep.
Its time grows by this factor over each width of the zone: to 7 ms in the middle, a quarter of a second at the
ceiling, and seconds above it."""


class PodMemory(NamedTuple):
    """The bounds of a loan to the entries, in bytes."""

    process_limit: Callable[[], int]
    """Measures how large the process may be, without its messages, and leave buffers and scripts theirs."""
    max_target: int
    """The size that it should not usually exceed, which leaves a margin for the kernel and for others."""
    copy_bytes: int
    """The most that copies of messages take, which no budget counts. The ceiling leaves room for it."""
    max_entry_bytes: Callable[[], int]
    """Returns what the node's volume can snapshot."""
    lowered_bytes: Callable[[], int] = lambda: 0
    """Returns by how much the pod's limit is below the one for which the sizes above hold."""


class PodLimiter:
    """Sets the limit of the evictable entries by the size of the process.

    They get max_memory, and LOAN_GAIN times the bytes by which the process is below its target. Across a
    zone below the pod's ceiling, their limit falls to its minimum. This is a proportional controller: an
    integral term would empty the store if evictions freed no pages.

    Evictions seldom do, so the limit falls in steps. Whenever enough holes have arisen, it stays as it is
    while the `Defragmenter` turns them into free pages. So entries go only for memory that is in use.
    """

    def __init__(
        self,
        account: MemoryAccount,
        pod: PodMemory,
        clock: Clock,
        resident: Callable[[], int],
        in_flight: Callable[[], int],
        *,
        region_bytes: int,
        connections: ConnectionMemory,
        receive_buffers: Callable[[], int],
        lazy_free: Callable[[int], bool],
    ) -> None:
        """Grants the loan at once, because a restore or a handoff needs the room from its start.

        `resident` returns the memory of the process in bytes, and `in_flight` that of its messages.
        `receive_buffers` returns how much the clients could make the kernel hold at once, which is not lent.
        `lazy_free` gets the time, frees some of what has left the store, and returns whether more is left.
        """
        self.on_near_ceiling: Callable[[], None] = lambda: None
        """Called when `check` finds that `guard` has work, although nothing may have been written."""
        self._account, self._pod, self._clock, self._connections = account, pod, clock, connections
        self._resident, self._in_flight, self._lazy_free = resident, in_flight, lazy_free
        self._receive_buffers = receive_buffers
        self._slack = SLACK_BYTES + region_bytes
        self._zone = max(MIN_ZONE_BYTES, account.max_bytes // ZONE_PART)
        self._least_step = account.max_bytes // REVIEW_PART
        self._process_limit = self._target = self._zone_start = self._max_loan = 0
        self._measure_at = self._reviewed_size = self._reviewed_turnover = 0
        self._is_unsettled = False
        """Whether the limit has yet to fall further, or waits for the defragmenter."""
        self._defragmenter = Defragmenter(account.parts, self._size, lambda: self._pressure() >= 1)
        self._review()

    def check(self) -> bool:
        """Reviews the loan if that is due, and may ask for `guard`. Returns whether to call it again soon."""
        if self._pressure() > 0:
            self.on_near_ceiling()
        self._review_if_due()
        return self._is_unsettled

    def compact(self) -> bool:
        """Does one step of defragmenting the store. Returns False if there was none."""
        return self._defragmenter.step()

    def guard(self) -> bool:
        """Does upkeep's work near the ceiling, for longer the larger the process is.

        Upkeep has only a share of the time, and large values can be written faster than small ones are
        evicted and moved. Call it about every 10 ms while entries are written, and again in the loop's next
        iteration if it returns True.
        """
        began = self._clock.cpu_ns()
        while (pressure := self._pressure() - self._defragmenter.growth / self._zone) > 0:
            if not self._free_some():
                break
            if self._clock.cpu_ns() - began > SLICE_NS * GUARD_GROWTH ** min(pressure, 4):
                return True
        return False

    def warnings(self, node_id: str, resident: int, in_flight: int) -> list[Problem]:
        """Says what holds the memory of the process, if entries have had to give up half of theirs for it."""
        if 2 * self._account.withheld < self._account.evictable_bytes():
            return []
        return [cannot_be_freed(node_id, self._account, self._connections, resident, in_flight)]

    def _free_some(self) -> bool:
        """Does one step of the work that shrinks the process. Returns False if there was none."""
        if self._lazy_free(self._clock.now_ms()):
            return True
        self._review_if_due()
        overfull = self._overfull()
        for part in overfull:
            part.maintain(self._clock.now_ms())
        return self.compact() or bool(overfull) or self._is_unsettled

    def _review_if_due(self) -> None:
        if (
            self._clock.now_ms() >= self._measure_at
            or abs(self._size() - self._reviewed_size) >= self._least_step
            or self._defragmenter.turnover() - self._reviewed_turnover >= self._least_step
            or (self._is_unsettled and not (self._defragmenter.is_running or self._overfull()))
        ):
            self._review()

    def _review(self) -> None:
        defragmenter = self._defragmenter
        if self._clock.now_ms() >= self._measure_at:
            self._measure_at = self._clock.now_ms() + MEASURE_MS
            self._process_limit = self._pod.process_limit()
            defragmenter.set_connection_bytes(self._connections.measure())
        self._set_bounds()
        if self._costs_entries():
            defragmenter.return_pages_of_messages(max(self._least_step, MIN_ZONE_BYTES // 2))
        size, pressure = self._size(), self._pressure()
        self._reviewed_size, self._reviewed_turnover = size, defragmenter.turnover()
        holes, spare = defragmenter.holes(), defragmenter.spare_bytes()
        # New entries may yet fill the holes that expiry or an invalidation has left.
        tolerated = defragmenter.stripe_bytes + (0 if pressure > 0 else spare + max(0, self._room()))
        if self._costs_entries() and holes >= tolerated and not defragmenter.is_running:
            defragmenter.start()
        if defragmenter.is_running:
            self._is_unsettled = True
        else:
            self._set_limit(size + max(0, spare - holes), pressure)

    def _costs_entries(self) -> bool:
        """Whether the process is so large that the limit depends on its size."""
        return self._pressure() > 0 or LOAN_GAIN * (self._target - self._size()) <= self._max_loan

    def _set_limit(self, size: int, pressure: float) -> None:
        account = self._account
        everything = account.evictable_bytes() + self._max_loan
        near_ceiling = int(pressure * everything) - self._max_loan
        most = min(max(0, near_ceiling), account.evictable_bytes())
        wanted = max(
            min(self._steady_state(LOAN_GAIN * (size - self._target), LOAN_GAIN), 0),
            min(self._steady_state(near_ceiling, everything / self._zone), most),
            -self._max_loan,
        )
        # A larger step would get writes refused. A part that has nothing to evict must not stop the others.
        step = max(account.next_loan(), 0 if self._overfull() else self._least_step)
        self._is_unsettled = wanted - account.withheld >= self._least_step
        withhold(account, min(wanted, account.withheld + step))

    def _steady_state(self, withheld: float, gain: float) -> int:
        """Returns the fixed point of a rule that withholds so much now, and `gain` times any growth.

        Its present output would overshoot, so that entries would be evicted and evacuated again and again.
        """
        growth = max(0, self._room() - self._defragmenter.holes())  # New entries fill holes first.
        when_full = self._account.withheld + growth
        return int(when_full + (withheld - when_full) / (1 + gain))

    def _set_bounds(self) -> None:
        account, pod = self._account, self._pod
        lowered = pod.lowered_bytes()
        self._target = min(self._process_limit - self._receive_buffers(), pod.max_target) - lowered
        # Entries that are swapped out, or not written yet, must not make room for more than could fit.
        most = min(self._target - self._slack, pod.max_entry_bytes())
        self._max_loan = max(0, most - self._fillable_bytes())
        self._defragmenter.update(account.max_bytes + self._max_loan)
        self._zone_start = max(
            self._process_limit - lowered - pod.copy_bytes - self._zone,
            # A neighbour must not empty the store: it only keeps the process from growing.
            min(self._zone_start, self._size()),
            int(MAX_GROWTH * (account.max_bytes - account.shortfall)) + self._slack + self._connections.bytes,
        )

    def _size(self) -> int:
        return self._resident() - self._in_flight()

    def _pressure(self) -> float:
        """Returns where the process is in the zone below the ceiling: 0 at its start, and 1 at its end."""
        return (self._size() - self._zone_start) / self._zone

    def _room(self) -> int:
        """Returns how much can be written before entries are evicted."""
        return min(part.limit - part.bytes for part in self._account.parts if part.evicts)

    def _overfull(self) -> list[Store]:
        return [part for part in self._account.parts if part.evicts and part.bytes > part.limit and len(part)]

    def _fillable_bytes(self) -> int:
        """Returns max_memory without the HEADROOM that is free, which the account gives to no entries."""
        kept = [part for part in self._account.parts if not part.evicts]
        free = sum(max(0, min(part.max_bytes - part.bytes, int(HEADROOM * part.max_bytes))) for part in kept)
        return self._account.max_bytes - self._account.shortfall - free
