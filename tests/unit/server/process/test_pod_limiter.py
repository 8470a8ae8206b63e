"""The loan of a pod's unused memory to evictable entries, mostly in a model of a process."""

import asyncio
import platform
import subprocess
import sys
from collections.abc import Callable
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

from cacheservice.clock import SIMULATED_STEP_NS, ManualClock
from cacheservice.server.config import MiB
from cacheservice.server.process import defragmenter
from cacheservice.server.process.background import guard_pod_memory
from cacheservice.server.process.memory import SLACK_BYTES, ConnectionMemory
from cacheservice.server.process.pod_limiter import (
    GUARD_GROWTH,
    LOAN_GAIN,
    MEASURE_MS,
    MIN_ZONE_BYTES,
    PodLimiter,
    PodMemory,
)
from cacheservice.store import Entry, Store, pack
from cacheservice.store.account import MemoryAccount
from cacheservice.store.evacuation import MAX_MOVED_BYTES, STRIPES, Evacuation
from cacheservice.util.scheduler import SLICE_NS

MAX_MEMORY = 100 * MiB
SHARE = 20 * MiB
TARGET = SLACK_BYTES + 200 * MiB
CEILING = TARGET + MIN_ZONE_BYTES
COPIES = 20 * MiB
STRIPE = 200 * MiB // STRIPES
VALUE = pack(Entry(bytes(MAX_MOVED_BYTES), 1, 0))
"""All entries share it, and no evacuation really copies it."""


class Process:
    """A cache and a namespace that never evicts, in a process of their bytes, the program and `extra`.

    What they free remains as holes, which only small entries can fill. An evacuation returns some of them.
    """

    def __init__(self, patch: pytest.MonkeyPatch, volume: int = sys.maxsize, others: int = 0) -> None:
        self.cache, self.sessions = Store(MAX_MEMORY - SHARE), Store(SHARE)
        self.sessions.evicts = False
        self.account, self.clock = MemoryAccount([self.cache, self.sessions], self.cache), ManualClock()
        self.others = others
        """The bytes of other processes in the pod."""
        self.extra = self.in_flight = self.connections = self.unfreed = self.evacuations = self.readings = 0
        self.sockets = self.lowered = 0
        self.gain = STRIPE
        """The most that an evacuation returns."""
        self.takes_holes = False
        """Whether new entries need as many new pages as an evacuation has returned."""
        self.free_pages = self.most_free_pages = self.trims = 0
        """Memory that a trim returns, and that writes take again, up to the second number."""
        self._heap = self._large = self._returnable = self._returned = 0
        self._numbers = count()
        patch.setattr(defragmenter, "Evacuation", self._evacuation)
        patch.setattr(defragmenter, "return_free_memory", self._trim)
        self.limiter = PodLimiter(
            self.account,
            PodMemory(self._process_limit, TARGET, COPIES, lambda: volume, lambda: self.lowered),
            self.clock,
            self.resident,
            lambda: self.in_flight,
            region_bytes=0,
            connections=ConnectionMemory(MiB, 0, lambda: self.connections),
            receive_buffers=lambda: self.sockets,
            lazy_free=self._lazy_free,
        )

    @property
    def held(self) -> int:
        return self.cache.bytes + self.sessions.bytes

    def resident(self) -> int:
        self._large = min(self._large, self.held)
        self._heap = max(self._heap, self.held - self._large + self.connections * MiB)
        return (
            SLACK_BYTES
            + self._heap
            + self._large
            + self.extra
            + self.free_pages
            + self.unfreed
            + self.in_flight
        )

    def write(self, size: int, store: Store | None = None, *, are_large: bool = False) -> int:
        """Upkeep keeps pace. Returns the largest size of the process meanwhile."""
        return self.flood(size, self.work, store, are_large=are_large)

    def flood(self, size: int, work: Callable[[], object], store: Store | None, *, are_large: bool) -> int:
        peak = 0
        for number in range(size // len(VALUE)):
            (self.cache if store is None else store).set(f"key:{next(self._numbers)}", VALUE)
            self._large += are_large * len(VALUE)
            self.free_pages = min(self.most_free_pages, self.free_pages + len(VALUE))
            if self.takes_holes:
                self._heap, self._returned = self._heap + self._returned, 0
            if number % 16 == 0:
                peak = max(peak, self.resident())
                work()
        return peak

    def work(self) -> None:
        for _ in range(10_000):
            is_busy = self.limiter.check() | self.limiter.compact()
            if self.cache.bytes > self.cache.limit:
                self.cache.maintain(0)
            elif not is_busy:
                return
        pytest.fail("upkeep does not come to rest")

    def rest(self) -> None:
        for _ in range(5):
            self.clock.advance(MEASURE_MS)
            self.work()

    def _process_limit(self) -> int:
        self.readings += 1
        return CEILING + COPIES - self.others

    def _lazy_free(self, _now: int) -> bool:
        self.unfreed = max(0, self.unfreed - MiB)
        return self.unfreed > 0

    def _evacuation(self, turn: int) -> Evacuation:
        self.evacuations += 1
        self._returnable = self.gain
        return Evacuation(turn)

    def _trim(self) -> None:
        self.free_pages, self.trims = 0, self.trims + 1
        before, self._heap = self.resident(), self._heap - self._returnable
        self._returnable, self._returned = 0, before - self.resident()


@pytest.fixture
def full(monkeypatch: pytest.MonkeyPatch) -> Process:
    process = Process(monkeypatch)
    assert process.write(3 * MAX_MEMORY) < TARGET
    return process


def test_entries_get_what_the_process_leaves(full: Process) -> None:
    assert full.cache.bytes > 1.7 * MAX_MEMORY
    assert full.account.loan == pytest.approx(LOAN_GAIN * (TARGET - full.resident()), rel=0.05)


def test_a_full_node_shrinks_to_a_lowered_limit(full: Process) -> None:
    full.lowered = 140 * MiB
    for step in range(1, 51):
        full.account.set_shortfall(step * MiB)
        full.work()
    full.rest()
    assert full.write(MAX_MEMORY) < CEILING - full.lowered
    assert full.cache.bytes > 40 * MiB


def test_a_full_node_does_not_compact_for_its_usual_writes(full: Process) -> None:
    full.write(MAX_MEMORY)
    assert full.evacuations == 0


def test_a_starting_node_has_room_for_what_a_full_one_holds(
    full: Process, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert Process(monkeypatch).cache.has_room("key", full.cache.bytes)


def test_a_process_that_seems_small_gets_no_more_than_could_fit(full: Process) -> None:
    full.extra = -1_000 * MiB  # As if it were swapped out.
    full.write(MAX_MEMORY)
    assert full.cache.bytes <= TARGET - SLACK_BYTES


@pytest.mark.parametrize(("volume", "held"), [(120 * MiB, 120 * MiB), (MiB, MAX_MEMORY - SHARE // 4)])
def test_the_loan_ends_where_the_volume_could_not_hold_the_snapshots(
    monkeypatch: pytest.MonkeyPatch, volume: int, held: int
) -> None:
    process = Process(monkeypatch, volume)
    process.write(2 * MAX_MEMORY)
    process.write(SHARE * 9 // 10, process.sessions)
    assert process.held == pytest.approx(held, abs=4 * MiB)


def test_shares_and_limits_do_not_vary_with_the_loan(full: Process, monkeypatch: pytest.MonkeyPatch) -> None:
    def limits(process: Process) -> tuple[int, ...]:
        account, kept = process.account, process.sessions
        shared = account.table_limit, account.held_limit, account.connection_limit()
        return *shared, kept.limit, kept.write_limit, kept.credit, process.cache.max_bytes

    without = Process(monkeypatch, others=TARGET)
    assert full.account.loan > without.account.loan == 0
    assert limits(full) == limits(without)


@pytest.mark.parametrize("are_large", [False, True])
def test_entries_that_are_never_evicted_get_all_their_room_back(full: Process, are_large: bool) -> None:
    size = int(0.95 * (SHARE + full.sessions.credit))
    assert full.write(size, full.sessions, are_large=are_large) < TARGET
    assert len(full.sessions) == size // len(VALUE)


def test_large_values_cost_only_their_own_size_although_they_cannot_use_the_holes(full: Process) -> None:
    before = full.held
    assert full.write(30 * MiB, are_large=True) < TARGET
    assert full.held > before - STRIPE


def test_connections_cost_only_their_own_size_and_give_it_back(full: Process) -> None:
    before, full.connections = full.held, 50
    full.rest()
    assert before - 50 * MiB < full.held < before - 30 * MiB
    assert full.resident() < TARGET
    full.connections = 0
    full.rest()
    assert full.cache.limit > before - STRIPE


@pytest.mark.parametrize("sockets", [COPIES, 60 * MiB, 1 << 30])
def test_what_receive_buffers_may_take_is_not_lent(full: Process, sockets: int) -> None:
    before, full.sockets = full.held, sockets
    full.rest()
    if sockets <= COPIES:
        assert full.held == pytest.approx(before, rel=0.001), "the margin covers them"
    assert full.account.loan == 0 or full.resident() + sockets < CEILING + COPIES
    assert full.account.withheld <= 0


def test_holes_that_cost_no_entries_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    process = Process(monkeypatch)
    process.write(MAX_MEMORY)
    process.cache.pop_many(list(process.cache))
    process.rest()
    assert process.evacuations == 0


def test_an_emptied_node_is_no_problem_and_has_room_for_what_it_held(full: Process) -> None:
    before = full.held
    full.cache.pop_many(list(full.cache))
    full.rest()
    assert full.cache.limit > before - STRIPE
    evictions = full.cache.stats.evictions
    full.write(before - STRIPE)
    assert full.cache.stats.evictions == evictions


def test_the_holes_of_an_invalidation_are_left_to_new_entries(full: Process) -> None:
    before, trims = full.held, full.trims
    full.cache.pop_many(list(full.cache)[::2])
    full.rest()
    full.write(MAX_MEMORY)
    assert (full.trims, full.evacuations) == (trims, 0)
    assert full.held > before - STRIPE


def test_they_are_returned_if_new_entries_do_not_fit_into_them(full: Process) -> None:
    before = full.held
    full.cache.pop_many(list(full.cache)[::2])
    full.rest()
    evictions = full.cache.stats.evictions
    assert full.write(before // 2 - 2 * STRIPE, are_large=True) < TARGET
    assert full.cache.stats.evictions == evictions


def test_holes_that_cannot_be_returned_cost_the_loan_and_no_more(full: Process) -> None:
    full.gain, full.extra = 0, TARGET - full.resident()
    full.write(2 * MAX_MEMORY)
    assert full.account.withheld == pytest.approx(0, abs=MiB)
    tried = full.evacuations
    full.write(MAX_MEMORY)
    assert full.evacuations == tried > 0


def test_evacuations_end_if_they_only_take_the_holes_from_new_entries(full: Process) -> None:
    def step() -> None:
        full.limiter.check()
        full.limiter.compact()

    full.flood(2 * STRIPE, lambda: None, None, are_large=True)
    full.takes_holes, limit = True, full.cache.limit
    while full.cache.limit == limit:
        full.flood(len(VALUE), step, None, are_large=False)
    assert 0 < full.evacuations < 5


def test_free_pages_that_writes_take_again_at_once_are_seldom_returned(full: Process) -> None:
    before, full.most_free_pages = full.held, 2 * STRIPE
    full.write(MAX_MEMORY)
    trims = full.trims
    full.write(20 * STRIPE)
    assert full.trims - trims <= 2
    full.most_free_pages = 0
    full.write(8 * MAX_MEMORY)
    assert full.held > before - STRIPE


def test_the_loan_is_recalled_without_writes_and_comes_back(full: Process) -> None:
    before, full.others = full.cache.bytes, 60 * MiB
    full.rest()
    assert full.resident() < CEILING + COPIES - full.others
    full.others = 0
    full.rest()
    assert full.cache.limit > before - STRIPE


def test_no_write_is_refused_while_the_loan_is_recalled(full: Process) -> None:
    full.extra = 40 * MiB
    while full.limiter.compact() or full.cache.limit >= full.cache.bytes:
        full.limiter.check()
    assert all(full.limiter.check() for _ in range(3)), "it has more to do"
    assert full.cache.leeway() >= -1


def test_messages_cost_no_entries(full: Process) -> None:
    before, full.in_flight = full.held, 60 * MiB
    full.rest()
    assert full.held == pytest.approx(before, rel=0.001)


def test_the_pages_that_messages_leave_in_the_heap_cost_no_entries(full: Process) -> None:
    before = full.held
    for _ in range(3):
        full.free_pages = 20 * MiB
        full.rest()
        assert full.free_pages == 0
    assert full.held == pytest.approx(before, rel=0.001)


@pytest.mark.parametrize("gain", [STRIPE, 0])
def test_a_neighbour_costs_the_loan_and_no_more(full: Process, gain: int) -> None:
    full.gain, full.others = gain, 1 << 30
    full.rest()
    full.write(MAX_MEMORY)
    assert full.account.withheld == pytest.approx(0, abs=MiB)


@pytest.mark.parametrize(("gain", "least"), [(STRIPE, MAX_MEMORY), (0, 0)])
def test_a_flood_stays_below_the_ceiling_although_upkeep_gets_no_turn(
    full: Process, gain: int, least: int
) -> None:
    full.gain = gain
    assert full.flood(MAX_MEMORY, full.limiter.guard, None, are_large=True) < CEILING + MiB
    assert full.held > least


def test_no_entry_goes_for_those_that_are_about_to_be_freed(full: Process) -> None:
    before, full.unfreed = full.held, 60 * MiB
    full.limiter.guard()
    assert (full.resident() < CEILING, full.held) == (True, before)


def test_requests_wait_only_briefly_in_the_middle_of_the_zone(full: Process) -> None:
    full.gain, full.extra = 0, TARGET + MIN_ZONE_BYTES // 2 - full.resident()
    began = full.clock.cpu_ns()
    assert full.limiter.guard(), "it has more to do"
    assert full.clock.cpu_ns() - began <= SLICE_NS * GUARD_GROWTH**0.5 + 3 * SIMULATED_STEP_NS


def test_at_the_start_of_the_zone_the_guard_takes_one_step_at_a_time(full: Process) -> None:
    full.unfreed = 3 * MiB
    full.extra = TARGET + 4_096 - full.resident()
    assert full.limiter.guard(), "it has more to do"
    assert full.unfreed == 2 * MiB


def test_the_guard_ends_if_a_process_at_the_start_of_the_zone_has_nothing_to_free(full: Process) -> None:
    full.gain, full.others = 0, 1 << 30
    full.rest()
    full.extra = 4_096
    assert not full.limiter.guard()


def test_a_process_that_evictions_do_not_shrink_says_so(full: Process) -> None:
    def causes() -> list[str]:
        return [each.cause for each in full.limiter.warnings("n1", full.resident(), 0)]

    full.extra = 40 * MiB
    full.limiter.guard()
    assert (full.resident() < CEILING, causes()) == (True, [])
    full.extra = CEILING
    full.rest()
    assert causes() == ["memory-cannot-be-freed"]


@pytest.mark.parametrize("is_written", [True, False])
async def test_the_guard_wakes_for_the_first_write_or_other_growth(full: Process, is_written: bool) -> None:
    guarded: list[None] = []
    limiter: Any = SimpleNamespace(guard=lambda: guarded.append(None))
    task, limit = asyncio.create_task(guard_pod_memory(limiter, full.account.parts)), full.cache.limit
    await asyncio.sleep(0)
    assert not guarded
    if is_written:
        full.sessions.set("session", VALUE)
        assert full.cache.limit < limit, "the account is still told"
        assert full.cache.on_resize is None, "further writes do not pay"
    else:
        full.limiter.on_near_ceiling, full.extra = limiter.on_near_ceiling, CEILING - full.resident()
        full.limiter.check()
    await asyncio.sleep(0)
    assert len(guarded) == 1
    task.cancel()


def test_the_control_group_is_read_once_a_second_however_much_is_written(full: Process) -> None:
    full.rest()
    before = full.readings
    full.write(STRIPE)
    assert full.readings == before
    full.clock.advance(MEASURE_MS)
    full.work()
    assert full.readings == before + 1


REAL_HEAP = """
import itertools, random, sys
from cacheservice.clock import ManualClock
from cacheservice.server.process.memory import ConnectionMemory, configure_allocator, resident_bytes
from cacheservice.server.process.pod_limiter import PodLimiter, PodMemory
from cacheservice.store import Entry, Store, pack
from cacheservice.store.account import MemoryAccount

def write(size):
    store.set(f"key:{next(numbers)}", pack(Entry(bytes(size), 1, 0)))

configure_allocator(128 << 20)
store, numbers, target = Store(32 << 20), itertools.count(), 200 << 20
pod = PodMemory(lambda: target + (8 << 20), target, 0, lambda: sys.maxsize)
more = {"region_bytes": 0, "connections": ConnectionMemory(0, 0), "lazy_free": lambda _: False}
more["receive_buffers"] = int
limiter = PodLimiter(MemoryAccount([store]), pod, ManualClock(), resident_bytes, lambda: 0, **more)
while not store.stats.evictions:
    write(2_000)
store.get_many(random.Random(1).sample(list(store), len(store)), 0)
before, peak = store.bytes, 0
for _ in range(60):
    write(1 << 20)
    while limiter.check() | limiter.compact() or store.bytes > store.limit:
        store.maintain(0)
        peak = max(peak, resident_bytes())
print(store.bytes / before, peak / target)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries have no such heap")
def test_a_real_heap_returns_the_holes_of_small_entries() -> None:
    kept, peak = map(float, subprocess.check_output([sys.executable, "-c", REAL_HEAP]).split())
    assert (kept > 0.85, peak < 1) == (True, True), (kept, peak)
