import asyncio
import gc
import os
import platform
import re
import resource
import subprocess
import sys
from functools import partial
from mmap import ACCESS_READ, mmap
from pathlib import Path
from random import Random

import pytest

from cacheservice.clock import ManualClock
from cacheservice.server.process.background import enforce_memory_limit
from cacheservice.server.process.memory import (
    MAX_GROWTH,
    SLACK_BYTES,
    TRIAL,
    WITHHOLD_ABOVE,
    WORKING_BYTES,
    ConnectionMemory,
    MemoryLimiter,
    NodeBuffers,
    configure_gc,
    open_files,
    resident_bytes,
)
from cacheservice.store import Entry, Store, pack
from cacheservice.store.account import MemoryAccount
from cacheservice.util.scheduler import Scheduler

MiB = 1 << 20
MAX_BYTES = 4 * MiB
TARGET = MAX_BYTES * WITHHOLD_ABOVE + SLACK_BYTES


class Filled:
    """A store that is written to without end, and its keeper."""

    def __init__(self) -> None:
        self.store = Store(MAX_BYTES)
        self.account = MemoryAccount([self.store])
        self.keeper = MemoryLimiter(self.account)
        self._number = 0

    def write(self, size: int = MAX_BYTES // 20, value_bytes: int = 8_000) -> None:
        until = self.store.stats.written + size
        while self.store.stats.written < until:
            self._number += 1
            self.store.set(f"key:{self._number}", pack(Entry(bytes(value_bytes), 1, 0)))

    def check(self, excess: float) -> float:
        """The share after a check that finds the process too large by `excess` of the store's bound."""
        self.write()
        self.keeper.check(lambda: int(TARGET + excess * MAX_BYTES))
        return self.share

    @property
    def share(self) -> float:
        return self.store.limit / MAX_BYTES


@pytest.fixture
def filled() -> Filled:
    filled = Filled()
    filled.write(2 * MAX_BYTES)
    return filled


def test_a_process_within_its_bound_may_use_all_of_it(filled: Filled) -> None:
    assert filled.check(-0.5) == 1.0
    assert filled.store.limit == MAX_BYTES


def test_excess_process_memory_is_taken_from_the_entries(filled: Filled) -> None:
    assert 0.8 < filled.check(0.1) < 0.9
    filled.write()
    assert filled.store.bytes <= filled.store.limit


def test_holes_that_evictions_do_not_close_cost_the_entries_only_once(filled: Filled) -> None:
    assert min(filled.check(MAX_GROWTH - WITHHOLD_ABOVE) for _ in range(10)) > 0.85


def test_nothing_more_is_withheld_until_the_last_evictions_can_show(filled: Filled) -> None:
    share = filled.check(0.1)
    filled.write(MAX_BYTES // 50)
    assert filled.keeper.check(lambda: int(TARGET + MAX_BYTES))
    assert filled.share == share


def test_growing_tables_have_the_store_compacted_before_it_is_shrunk(filled: Filled) -> None:
    filled.check(-0.5)
    filled.account.charge_tables(MAX_BYTES // 10)
    filled.keeper.check(lambda: int(TARGET))
    assert (filled.keeper.compact(), filled.share) == (True, 1.0)


@pytest.mark.parametrize("level", [MAX_GROWTH - 0.001, MAX_GROWTH + 0.001])
def test_compaction_takes_long_steps_only_near_the_limit(filled: Filled, level: float) -> None:
    filled.write(MAX_BYTES, 1_000)  # Enough entries for several segments.
    segments = len(list(filled.store.keys_from()))
    filled.check(level - WITHHOLD_ABOVE)
    steps = sum(iter(filled.keeper.compact, False))
    assert segments > 1
    assert steps == (1 if level > MAX_GROWTH else segments)


@pytest.mark.parametrize("in_buffers", [True, False])
async def test_no_entry_goes_for_memory_that_buffers_take(
    filled: Filled, monkeypatch: pytest.MonkeyPatch, in_buffers: bool
) -> None:
    monkeypatch.setattr(
        "cacheservice.server.process.background.resident_bytes", lambda: int(TARGET) + 3 * MiB
    )
    buffers = NodeBuffers(64 * MiB, 32 * MiB)
    buffers.of_clients.used = buffers.of_peers.used = 2 * MiB if in_buffers else 0
    scheduler = Scheduler(ManualClock().cpu_ns)
    keeping = asyncio.create_task(enforce_memory_limit(filled.keeper, buffers, scheduler))
    while not scheduler.stats:
        await asyncio.sleep(0)
    keeping.cancel()
    assert (filled.store.limit == MAX_BYTES) is in_buffers


def test_the_memory_of_a_large_request_is_returned_once_without_further_writes(
    filled: Filled, monkeypatch: pytest.MonkeyPatch
) -> None:
    trims: list[None] = []
    monkeypatch.setattr("cacheservice.server.process.memory.return_free_memory", lambda: trims.append(None))
    filled.keeper.check(lambda: 0)
    for _ in range(2):
        filled.keeper.check(lambda: int(TARGET) + MAX_BYTES // 4)
    assert (len(trims), filled.share) == (1, 1.0)


def test_free_pages_are_returned_whenever_the_process_has_grown_although_little_was_written(
    filled: Filled, monkeypatch: pytest.MonkeyPatch
) -> None:
    free_pages: list[int] = []
    monkeypatch.setattr("cacheservice.server.process.memory.return_free_memory", free_pages.clear)
    for _ in range(20):
        filled.write(1)
        free_pages.append(MAX_BYTES // 100)
        assert filled.keeper.check(lambda: int(TARGET) + sum(free_pages))
        assert sum(free_pages) <= (MAX_GROWTH - WITHHOLD_ABOVE + 0.01) * MAX_BYTES


@pytest.mark.parametrize("size", [0, int(TARGET)])
def test_small_writes_to_a_process_that_does_not_grow_ask_for_no_early_check(filled, size):
    assert filled.keeper.check(lambda: size)
    filled.write(1)
    assert not filled.keeper.check(lambda: size)


def test_no_entry_goes_for_holes_that_the_system_can_have_back(filled: Filled) -> None:
    filled.write()
    found = iter([int(TARGET + MAX_BYTES / 2), int(TARGET)])
    filled.keeper.check(lambda: next(found))
    assert filled.share == 1.0


def test_nothing_changes_while_nothing_is_written(filled: Filled) -> None:
    share = filled.check(0.1)
    for _ in range(100):
        filled.keeper.check(lambda: int(TARGET + MAX_BYTES))
    assert filled.share == share


@pytest.mark.parametrize(("allowed", "evicts"), [(4 * MiB, False), (MiB, True)])
def test_no_entry_goes_for_connections_within_their_budget(
    filled: Filled, allowed: int, evicts: bool
) -> None:
    connections = ConnectionMemory(MiB // 100, allowed, iter([300, 0]).__next__)
    filled.keeper = MemoryLimiter(filled.account, connections=connections)
    assert (filled.check(0.74) < 1) is evicts
    assert (filled.check(0.74) < 1) is evicts, "nor for the holes that they leave"


def test_no_entry_goes_for_a_program_that_was_large_from_its_start(filled: Filled) -> None:
    filled.keeper = MemoryLimiter(filled.account, started_bytes=SLACK_BYTES + 2 * MiB)
    assert filled.check(2 * MiB / MAX_BYTES) == 1.0
    assert filled.check((2 * MiB + WORKING_BYTES) / MAX_BYTES + 0.02) < 1.0, (
        "but for what it grows beyond that"
    )


def test_no_entry_goes_for_more_than_all_of_them_take(filled: Filled) -> None:
    assert filled.check(2) == 1.0
    [warning] = filled.keeper.warnings("n1", 80 * MiB, 2 * MiB)
    assert "2 MiB for buffers" in warning.reason
    assert "74 MiB for the program" in warning.reason
    assert not filled.keeper.warnings("n1", int(TARGET), 0), "it ends even if nothing is written"


def test_entries_go_for_as_long_as_the_process_shrinks(filled: Filled) -> None:
    for _ in range(6):
        filled.check(filled.share - 0.4)
    assert filled.share < 0.45


def test_evictions_that_free_nothing_stop_and_the_share_comes_back(filled: Filled) -> None:
    for _ in range(5):
        filled.check(0.5)
    assert filled.share == pytest.approx(1 - TRIAL, abs=0.01)
    assert filled.keeper.warnings("n1", int(TARGET) + 2 * MiB, 0)
    for _ in range(30):
        filled.check(-0.1)
    assert filled.share == 1.0


@pytest.mark.slow
def test_a_process_whose_memory_follows_its_entries_comes_to_rest(filled: Filled) -> None:
    """Where every accounted byte costs 1.4, and some noise, the process comes down to its bound and stays."""
    random = Random(1)
    base = SLACK_BYTES
    grown = []
    for _ in range(120):
        filled.write()
        resident = int(base + filled.store.bytes * random.uniform(1.38, 1.42))
        filled.keeper.check(partial(int, resident))
        grown.append((resident - base) / MAX_BYTES)
    assert max(grown[20:]) < 1.15
    assert min(grown[20:]) > 0.95


def test_an_entry_larger_than_the_present_limit_is_still_stored(filled: Filled) -> None:
    filled.account.withhold(MAX_BYTES)
    filled.store.set("large", pack(Entry(bytes(MiB), 1, 0)))
    assert filled.store.peek("large", 0) is not None


def test_the_system_tells_what_is_resident() -> None:
    assert resident_bytes() > 10 * MiB


def test_the_system_tells_how_many_files_are_open() -> None:
    assert open_files() >= 3


def test_pages_of_files_do_not_count(tmp_path: Path) -> None:
    (tmp_path / "file").write_bytes(bytes(64 * MiB))
    before = resident_bytes()
    with (tmp_path / "file").open("rb") as file, mmap(file.fileno(), 0, access=ACCESS_READ) as pages:
        assert pages.find(b"x") == -1
        assert resident_bytes() < before + 32 * MiB


def test_memory_is_known_also_when_no_file_can_be_opened() -> None:
    resident_bytes()
    most, ever = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, ever))
    try:
        with pytest.raises(OSError, match="Too many open files"):
            Path("/proc/self/statm").read_text()
        assert resident_bytes() > 10 * MiB
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, ever))


def test_the_collector_no_longer_sees_what_was_made_before() -> None:
    before = gc.get_freeze_count()
    kept = [[] for _ in range(1_000)]  # type: ignore[var-annotated]
    try:
        configure_gc()
        assert gc.get_freeze_count() >= before + len(kept)
    finally:
        if not before:
            gc.unfreeze()


KERNEL = [int(number) for number in re.findall(r"\d+", platform.release())[:2]]
GROWS = """
import ctypes, resource, time
from cacheservice.persistence.threads import prefaulting_heap
from cacheservice.server.process.memory import resident_bytes
from cacheservice.server.process.memory import configure_allocator

def faults():
    return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt

def without_pages():
    return libc.sbrk(0) - resident_bytes()

libc = ctypes.CDLL(None)
libc.sbrk.restype = ctypes.c_size_t
configure_allocator()
before, usual, held, taken = resident_bytes(), without_pages(), [], 0
deadline = time.monotonic() + 60
with prefaulting_heap({size}):
    for number in range(1, 256):
        while {size} and without_pages() > usual + 500_000:
            assert time.monotonic() < deadline, "the pages were not provided"
        taken -= faults()
        held.append(bytes([number]) * 200_000)
        taken += faults()
assert [set(value) for value in held] == [{{number}} for number in range(1, 256)]
print(taken, resident_bytes() - before - 255 * 200_000)
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries have no such heap")
@pytest.mark.skipif(KERNEL < [5, 14], reason="earlier kernels provide no pages on request")
def test_a_growing_heap_is_provided_with_pages_ahead_but_not_far() -> None:
    def grow(size: int) -> list[int]:
        command = [sys.executable, "-c", GROWS.format(size=size)]
        return list(
            map(int, subprocess.check_output(command, env=os.environ | {"GLIBC_TUNABLES": ""}).split())
        )

    (usual_faults, _), (faults, unused) = grow(0), grow(512 * MiB)
    assert faults <= usual_faults / 4
    assert unused < (512 / 64 + 2) * MiB


COPIES = """
import resource
from cacheservice.server.process.memory import configure_allocator

configure_allocator({max_memory})
value = b"x" * 1_000_000
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(100):
    value[1:]
print((resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before) * resource.getpagesize() // len(value))
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries have no such heap")
@pytest.mark.parametrize(("max_memory", "reuses"), [(32 * MiB, False), (64 * MiB, True), (1 << 40, True)])
def test_copies_of_a_value_reuse_their_pages_unless_it_is_large_for_the_node(max_memory, reuses):
    with_new_pages = int(
        subprocess.check_output([sys.executable, "-c", COPIES.format(max_memory=max_memory)])
    )
    assert with_new_pages <= 2 if reuses else with_new_pages >= 100


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has transparent huge pages")
def test_the_heap_gets_no_huge_pages_even_if_glibc_asks_for_them() -> None:
    program = (
        "from cacheservice.server.process.memory import configure_allocator; configure_allocator();"
        "print(open('/proc/self/status').read())"
    )
    environment = os.environ | {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
    assert "THP_enabled:\t0" in subprocess.check_output(
        [sys.executable, "-c", program], env=environment, text=True
    )
