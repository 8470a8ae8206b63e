"""The loan of a pod's unused memory to evictable entries, with measurements that the tests provide."""

from __future__ import annotations

import asyncio
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cacheservice.clock import ManualClock
from cacheservice.persistence.files import DataFolder
from cacheservice.server.config import MiB, Settings
from cacheservice.server.process import background, memory
from cacheservice.server.process.control_group import ControlGroup, limiting_group
from cacheservice.server.process.memory import (
    LOAN_GAIN,
    REVIEW_MS,
    SLACK_BYTES,
    ConnectionMemory,
    MemoryLimiter,
    NodeBuffers,
    PodMemory,
)
from cacheservice.server.sizing import SnapshotRoom, pod_memory
from cacheservice.store import Entry, Store, pack
from cacheservice.store.account import MemoryAccount

MAX_MEMORY = 5 * MiB
SHARE = MiB
LIMIT = SLACK_BYTES + 10 * MiB
MARGIN = 2 * MiB
COPIES = MiB // 2
VALUE = pack(Entry(bytes(8_000), 1, 0))


class Process:
    """A cache and a namespace that never evicts, in a process of their bytes, the program and `extra`."""

    def __init__(self, volume: int = sys.maxsize, limit: int = LIMIT) -> None:
        self.connections = ConnectionMemory(MiB, 2 * MiB, lambda: 0)
        self.cache, self.sessions = Store(MAX_MEMORY - SHARE), Store(SHARE)
        self.sessions.evicts = False
        self.account = MemoryAccount([self.cache, self.sessions], self.cache)
        self.limiter, self.clock = MemoryLimiter(self.account, 0, self.connections), ManualClock()
        self.limit = limit
        self.extra = self.least = self.measurements = self._number = 0
        """`least` is the size below which the process does not shrink."""
        pod = PodMemory(lambda: self.limit + MARGIN * (self.limit == LIMIT), LIMIT, COPIES, lambda: volume)
        self.limiter.lend(pod, self.clock, self.resident)

    def resident(self) -> int:
        self.measurements += 1
        return max(self.least, SLACK_BYTES + self.cache.bytes + self.sessions.bytes + self.extra)

    def write(self, size: int = 2 * MAX_MEMORY, store: Store | None = None) -> int:
        """Returns the largest size of the process meanwhile."""
        peak = 0
        for _ in range(size // len(VALUE)):
            self._number += 1
            (self.cache if store is None else store).set(f"key:{self._number}", VALUE)
            self.work()
            peak = max(peak, self.resident())
        return peak

    def work(self) -> None:
        self.limiter.check(self.resident)
        while self.cache.bytes > self.cache.limit:
            self.cache.maintain(0)

    def rest(self) -> None:
        self.clock.advance(REVIEW_MS)
        for _ in range(50):
            self.work()


class Fragmented(Process):
    """The cache's memory is returned only once four fifths of its entries have gone."""

    most = 0

    def resident(self) -> int:
        self.most = max(self.most, self.cache.bytes) if 5 * self.cache.bytes > self.most else self.cache.bytes
        return super().resident() + self.most - self.cache.bytes


@pytest.fixture(autouse=True)
def small_scale(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "MIN_SPAN_BYTES", MiB)
    monkeypatch.setattr(memory, "GUARD_BYTES", MiB // 16)


@pytest.fixture(autouse=True)
def trims(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    calls: list[None] = []
    monkeypatch.setattr("cacheservice.server.process.memory.return_free_memory", lambda: calls.append(None))
    return calls


@pytest.fixture
def full() -> Process:
    process = Process()
    assert process.write(3 * MAX_MEMORY) < LIMIT
    return process


def test_entries_get_what_the_process_leaves(full: Process, trims: list[None]) -> None:
    assert full.cache.bytes > 1.7 * MAX_MEMORY
    assert full.account.loan == pytest.approx(LOAN_GAIN * (LIMIT - full.resident()), rel=0.05)
    assert not trims


def test_a_starting_node_has_room_for_what_a_full_one_holds(full: Process) -> None:
    assert Process().cache.has_room("key", full.cache.bytes)


def test_a_process_that_seems_small_gets_no_more_than_could_fit() -> None:
    process = Process()
    process.extra = -50 * MiB  # As if it were swapped out.
    process.write(4 * MAX_MEMORY)
    assert process.cache.bytes <= LIMIT - SLACK_BYTES


@pytest.mark.parametrize(("volume", "held"), [(6 * MiB, 6 * MiB), (MiB, MAX_MEMORY - SHARE // 4)])
def test_the_loan_ends_where_the_volume_could_not_hold_the_snapshots(volume: int, held: int) -> None:
    process = Process(volume)
    process.write()
    process.write(SHARE * 9 // 10, process.sessions)
    assert process.cache.bytes + process.sessions.bytes == pytest.approx(held, abs=0.2 * MiB)


def test_shares_and_limits_do_not_vary_with_the_loan(full: Process) -> None:
    def limits(process: Process) -> tuple[int, ...]:
        account, kept = process.account, process.sessions
        shared = account.table_limit, account.held_limit, account.connection_limit()
        return *shared, kept.limit, kept.write_limit, kept.credit, process.cache.max_bytes

    without = Process(limit=0)
    assert full.account.loan > without.account.loan == 0
    assert limits(full) == limits(without)


def test_entries_that_are_never_evicted_get_all_their_room_back(full: Process) -> None:
    size = int(0.95 * (SHARE + full.sessions.credit))
    assert full.write(size, full.sessions) < LIMIT
    assert len(full.sessions) == size // len(VALUE)


def test_the_loan_is_recalled_without_writes_and_comes_back(full: Process) -> None:
    before = full.cache.bytes
    full.limit -= 3 * MiB
    full.rest()
    assert full.resident() < full.limit
    full.limit = LIMIT
    full.rest()
    assert full.cache.limit >= before


def test_pages_are_returned_after_the_evictions_of_a_recall(full: Process, trims: list[None]) -> None:
    full.least, full.limit = full.resident(), 0
    full.clock.advance(REVIEW_MS)
    for _ in range(3):
        full.limiter.check(full.resident)
    trims.clear()
    full.rest()
    assert trims


def test_no_write_is_refused_while_the_loan_is_recalled(full: Process) -> None:
    full.extra = MiB
    full.clock.advance(REVIEW_MS)
    assert all(full.limiter.check(full.resident) for _ in range(3)), "it has more to do"
    assert full.cache.limit < full.cache.bytes
    assert full.cache.leeway() >= -1


def test_above_the_target_the_whole_loan_is_recalled_at_once(full: Process) -> None:
    full.extra = 2 * MiB
    full.clock.advance(REVIEW_MS)
    full.limiter.check(full.resident)
    assert full.account.loan == 0


def test_a_crowded_pod_costs_the_loan_and_no_more(full: Process) -> None:
    full.limit = -(1 << 30)
    full.write()
    assert full.account.withheld == 0


def test_holes_that_evictions_do_not_close_cost_the_loan_once(full: Process, trims: list[None]) -> None:
    full.least = LIMIT - MiB // 2
    full.write(4 * MAX_MEMORY)
    assert full.account.loan == pytest.approx(LOAN_GAIN * MiB // 2, rel=0.05)
    assert trims


def test_the_holes_of_closed_connections_are_returned(full: Process, trims: list[None]) -> None:
    full.connections.bytes = full.extra = 3 * MiB // 2
    full.write()
    trims.clear()
    full.write()
    assert trims


def test_a_burst_that_cannot_use_the_holes_stays_below_the_ceiling() -> None:
    """Upkeep does not get its turn."""
    process = Fragmented()
    process.write(3 * MAX_MEMORY)
    for number in range(int(0.95 * (SHARE + process.sessions.credit)) // len(VALUE)):
        process.sessions.set(f"session:{number}", VALUE)
        process.limiter.guard(process.resident)
        assert process.resident() < LIMIT + MARGIN - COPIES + memory.GUARD_BYTES
    assert process.cache.bytes, "it stops evicting once the process shrinks"
    process.write()
    assert process.account.loan


def test_slow_growth_leaves_the_evictions_to_upkeep(full: Process) -> None:
    full.extra = LIMIT + MARGIN - COPIES - 7 * MiB // 8 - full.resident()
    before = full.cache.bytes
    full.limiter.guard(full.resident)
    assert full.cache.limit < full.cache.bytes == before


def test_copies_of_messages_cost_no_entries(full: Process) -> None:
    full.extra = LIMIT + MARGIN - MiB - full.resident()
    before = full.cache.limit, full.cache.bytes
    full.limiter.guard(full.resident, in_flight=MiB)
    assert (full.cache.limit, full.cache.bytes) == before


@pytest.mark.parametrize("are_new", [True, False])
def test_only_new_connections_may_use_the_room_for_copies(full: Process, are_new: bool) -> None:
    full.connections.count = lambda: 1
    if not are_new:
        full.rest()
    full.extra = LIMIT + MARGIN - MiB - full.resident()
    before = full.cache.bytes
    full.limiter.guard(full.resident)
    assert (full.cache.bytes == before) == are_new


def test_at_the_ceiling_a_trim_waits_for_enough_evictions(full: Process, trims: list[None]) -> None:
    full.extra = LIMIT + MARGIN - full.resident()
    full.least = full.resident()
    for _ in range(10):
        full.clock.advance(REVIEW_MS)
        full.limiter.check(full.resident)
    assert full.cache.bytes > 2 * full.cache.limit, "upkeep lags"
    assert len(trims) <= 3


def test_a_neighbour_does_not_empty_a_process_that_cannot_shrink() -> None:
    process = Fragmented()
    process.write(3 * MAX_MEMORY)
    process.limit -= 3 * MiB
    process.rest()
    process.limiter.guard(process.resident)
    assert process.cache.bytes > (0.9 - memory.TRIAL) * MAX_MEMORY


async def test_the_first_write_after_a_rest_is_guarded_in_the_next_turn(full: Process) -> None:
    seen: list[int] = []
    limiter: Any = SimpleNamespace(guard=lambda *_: seen.append(len(full.sessions)))
    guarding = background.guard_memory_limit(limiter, NodeBuffers(MiB, MiB), full.account.parts)
    task, limit = asyncio.create_task(guarding), full.cache.limit
    await asyncio.sleep(0)
    assert not seen
    full.sessions.set("session", VALUE)
    assert full.cache.limit < limit, "the account is still told"
    assert full.cache.on_resize is None, "further writes do not pay"
    await asyncio.sleep(0)
    assert seen == [1]
    task.cancel()


def test_an_idle_node_measures_only_for_each_review(full: Process) -> None:
    full.rest()
    before = full.measurements
    full.work()
    assert full.measurements == before
    full.rest()
    assert before < full.measurements <= before + 3


def test_nothing_is_lent_if_the_process_cannot_be_measured() -> None:
    account, pod = MemoryAccount([Store(MAX_MEMORY)]), PodMemory(lambda: LIMIT, LIMIT, 0, lambda: sys.maxsize)
    MemoryLimiter(account).lend(pod, ManualClock(), lambda: 0)
    assert account.loan == 0


def group_of(folder: Path, version: int, limit: int, **mib: int) -> ControlGroup:
    names = {
        1: "total_rss total_shmem total_dirty total_writeback",
        2: "anon shmem file_dirty file_writeback sock kernel_stack",
    }
    rows = dict.fromkeys(names[version].split(), 0) | mib
    (folder / "memory.stat").write_text("".join(f"{name} {size * MiB}\n" for name, size in rows.items()))
    return ControlGroup(folder, version, limit)


def test_all_but_clean_page_cache_counts(tmp_path: Path) -> None:
    second = group_of(tmp_path, 2, 0, anon=1, shmem=2, file_dirty=4, sock=8, pagetables=16, file=500)
    assert second.used_bytes() == 31 * MiB
    (tmp_path / "memory.kmem.usage_in_bytes").write_text(f"{8 * MiB}\n")
    first = group_of(tmp_path, 1, 0, total_rss=1, total_dirty=2, total_writeback=4, total_cache=500)
    assert first.used_bytes() == 15 * MiB
    assert second.used_bytes() is None, "the file now has other rows"


def test_of_equal_limits_the_outer_group_is_measured(tmp_path: Path) -> None:
    outer = tmp_path / "sys/fs/cgroup/pod"
    for folder in (tmp_path / "proc/self", outer / "node"):
        folder.mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/pod/node\n")
    for folder in (outer, outer / "node"):
        (folder / "memory.max").write_text("9")
    assert limiting_group(tmp_path) == ControlGroup(outer, 2, 9)


def worker(**more: Any) -> Settings:
    return Settings.model_validate({"memory_limit": "1100MiB", "max_memory": "500MiB", **more})


@pytest.mark.parametrize(
    ("workers", "group_mib", "used_mib", "others_mib"),
    [
        pytest.param(1, 1_100, 610, 56, id="alone"),
        pytest.param(1, 1_100, 645, 56, id="with a command within the margin"),
        pytest.param(1, 1_100, 800, 200, id="with a sidecar"),
        pytest.param(2, 2_200, 1_600, 200, id="with a larger worker"),
        pytest.param(2, 2_200, 700, 56, id="with an empty worker"),
        pytest.param(1, 9_000, 8_000, 100, id="in a larger group"),
        pytest.param(1, 0, 0, 100, id="without a group"),
    ],
)
def test_the_process_may_have_what_others_and_the_reserves_leave(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    workers: int,
    group_mib: int,
    used_mib: int,
    others_mib: float,
) -> None:
    monkeypatch.setattr("cacheservice.server.sizing.resident_bytes", lambda: 600 * MiB)
    monkeypatch.setattr("cacheservice.server.sizing.INTERPRETER", SimpleNamespace(pid=None))
    group = group_of(tmp_path, 2, group_mib * MiB, anon=used_mib) if group_mib else None
    pod = pod_memory(worker(), group, workers)
    assert min(pod.process_limit(), pod.max_target) == pytest.approx((1_100 - 64 - others_mib) * MiB)


@pytest.mark.parametrize("limit", ["512MiB", "1100MiB", "8GiB"])
def test_without_a_group_the_target_is_not_above_the_ceiling(limit: str) -> None:
    """A full node would otherwise stay where each byte of growth costs many entries."""
    pod = pod_memory(worker(memory_limit=limit, max_memory="150MiB"), None, 1)
    assert min(pod.process_limit(), pod.max_target) <= pod.process_limit() - pod.copy_bytes


def test_what_scripts_use_of_their_reserve_does_not_count_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = {None: 600 * MiB, 7: 86 * MiB}
    monkeypatch.setattr("cacheservice.server.sizing.resident_bytes", lambda pid=None: sizes[pid])
    monkeypatch.setattr("cacheservice.server.sizing.INTERPRETER", SimpleNamespace(pid=7))
    settings = worker(redis_scripts=True, redis_listen="127.0.0.1:0", redis_placement="spread")
    pod = pod_memory(settings, group_of(tmp_path, 2, 1_100 * MiB, anon=686), 1)
    assert pod.process_limit() == (1_100 - 64 - 96) * MiB


def test_scripts_have_a_reserve() -> None:
    without, with_scripts = (
        pod_memory(each, None, 1).process_limit()
        for each in (
            worker(),
            worker(redis_scripts=True, redis_listen="127.0.0.1:0", redis_placement="spread"),
        )
    )
    assert without - with_scripts == 90 * MiB


@pytest.mark.parametrize(
    ("workers", "free_mib", "has_journal", "mib"),
    [(1, 4_000, False, 1_600), (1, 4_000, True, 1_400), (2, 4_000, True, 600), (1, 2_000, True, 600)],
)
def test_a_volume_holds_two_snapshots_and_the_journal_of_each_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, workers: int, free_mib: int, has_journal: bool, mib: int
) -> None:
    folder = DataFolder(tmp_path, "cluster", "n1", 2, 0.8)
    usage = SimpleNamespace(total=4_000 * MiB, free=free_mib * MiB)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    room = SnapshotRoom(worker(), lambda: folder.usable_bytes(workers), has_journal=has_journal)
    assert pod_memory(worker(), None, workers, room).max_entry_bytes() == mib * MiB


def test_a_volume_that_others_fill_lowers_the_loan_but_a_passing_dip_does_not() -> None:
    sizes = iter([1_000, 100, 1_000, 500, 500])
    room, found = SnapshotRoom(worker(), lambda: next(sizes), has_journal=False), []
    for _ in range(4):
        room.measure()
        found.append(room.bytes)
    assert found == [400, 400, 400, 200]


def test_a_restart_may_take_longer_with_a_loan() -> None:
    settings = worker(max_memory="1GiB")
    assert (settings.restart_ms(MiB), settings.restart_ms(1_536 * MiB)) == (300_000, 390_000)
