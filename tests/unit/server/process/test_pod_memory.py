"""What a pod may lend: the measurements of its control group and its volume, and the reserves."""

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cacheservice.persistence.files import DataFolder
from cacheservice.server.config import MiB, Settings
from cacheservice.server.process.control_group import ControlGroup, container_limit, limiting_group
from cacheservice.server.process.sizing import SnapshotRoom, pod_memory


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


@pytest.mark.parametrize(
    ("line", "files", "limit"),
    [
        ("0::/", {"memory.max": "9", "memory.high": "7"}, 7),
        ("0::/", {"memory.max": "max", "memory.high": "7"}, 7),
        ("0::/", {"memory.max": "9", "memory.high": "max"}, 9),
        ("4:memory:/", {"memory/memory.stat": "total_rss 1\nhierarchical_memory_limit 7\n"}, 7),
        ("4:memory:/", {"memory/memory.stat": f"hierarchical_memory_limit {2**63 - 4096}\n"}, None),
    ],
)
def test_each_kind_of_limit_counts(
    tmp_path: Path, line: str, files: dict[str, str], limit: int | None
) -> None:
    for name, text in {"../../../proc/self/cgroup": line, **files}.items():
        path = (tmp_path / "sys/fs/cgroup" / name).resolve()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    assert container_limit(tmp_path) == limit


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
    monkeypatch.setattr("cacheservice.server.process.sizing.resident_bytes", lambda: 600 * MiB)
    monkeypatch.setattr("cacheservice.server.process.sizing.INTERPRETER", SimpleNamespace(pid=None))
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
    monkeypatch.setattr("cacheservice.server.process.sizing.resident_bytes", lambda pid=None: sizes[pid])
    monkeypatch.setattr("cacheservice.server.process.sizing.INTERPRETER", SimpleNamespace(pid=7))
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
