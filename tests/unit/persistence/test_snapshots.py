"""A node in this process that writes snapshots and restores them."""

import asyncio
import resource
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cacheservice.client import Client
from cacheservice.clock import ManualClock
from cacheservice.errors import CacheServiceError, NotReady, ResourceExhausted
from cacheservice.persistence import restorer
from cacheservice.persistence.blocks import SnapshotBlock
from cacheservice.persistence.files import DataFolder
from cacheservice.persistence.format import SnapshotReader
from cacheservice.persistence.recovery import Recovery, Stage
from cacheservice.persistence.snapshot import AFTER_HANDOFF_SECONDS, Snapshots
from cacheservice.server.app import NodeServer
from cacheservice.server.config import Settings
from cacheservice.server.from_settings import persistence_config
from cacheservice.testing.local import TEST_SETTINGS
from cacheservice.v1.admin_pb2 import HotKeysRequest
from tests.resource_limits import limited
from tests.unit.persistence.nodes import snapshot
from tests.unit.server.serving import address_of, started
from tests.waiting import until

KEYS = [f"schlüssel:{number}" for number in range(3_000)]
VALUES = {key: key.encode() * 10 for key in KEYS}

Work = Callable[[NodeServer, Client], Awaitable[None]]


async def use(folder: Path, *work: Work, **settings: Any) -> dict[str, bytes]:
    """Starts a node, notes what it has, has the work done, and stops it."""
    async with AsyncExitStack() as stack:
        server = await started(stack, data_dir=folder, **settings)
        client = await stack.enter_async_context(Client(address_of(server), timeout=20))
        found = await client.get_many(KEYS)
        for each in work:
            await each(server, client)
    return {key: value for key, value in found.items() if value is not None}


def size_of(path: str) -> int:
    return Path(path).stat().st_size


def files_in(folder: Path) -> list[Path]:
    return sorted(folder.rglob("[0-9]*.*"))


async def fill(_: NodeServer, client: Client) -> None:
    await client.set_many(VALUES)


@pytest.mark.slow
async def test_entries_survive_a_restart(tmp_path: Path) -> None:
    assert await use(tmp_path, fill) == {}
    assert await use(tmp_path) == VALUES


@pytest.mark.slow
async def test_nodes_are_ready_while_they_read_their_snapshots_and_read_the_rest_before_they_stop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    go_on, blocks = threading.Event(), SnapshotReader.blocks

    def slowly(reader: SnapshotReader) -> Iterator[SnapshotBlock]:
        for block in blocks(reader):
            yield block
            go_on.wait()

    async def stop_with_another(server: NodeServer, client: Client) -> None:
        async with AsyncExitStack() as stack:
            other = await started(stack, node_id="n2", seeds=(address_of(server),), data_dir=tmp_path)
            await fill(server, client)
            await asyncio.gather(server.drain(60), other.drain(60))

    async def beside_another(server: NodeServer, client: Client) -> None:
        try:
            async with AsyncExitStack() as stack:
                # The first node hands nothing over yet.
                await started(stack, node_id="n2", seeds=(address_of(server),), **early)
                assert 0 < len(server._node.shard.store) < len(KEYS)
                with pytest.raises(NotReady):
                    await snapshot(server, client)
                await client.set_many(dict.fromkeys(KEYS[:100], b"brief"), ttl=0.001)
                stopping = asyncio.create_task(server.drain(60))
                await asyncio.sleep(0)
                go_on.set()
                await stopping
        finally:
            go_on.set()

    monkeypatch.setattr("cacheservice.persistence.snapshot.RECENT_MS", -1_000)
    monkeypatch.setattr(restorer, "READ_AHEAD", 1)
    early: dict[str, Any] = {"data_dir": tmp_path, "restore_timeout_seconds": 0}
    await use(tmp_path, stop_with_another)
    monkeypatch.setattr("cacheservice.node.cluster.absences.OVERDUE_MS", 600_000)
    monkeypatch.setattr(SnapshotReader, "blocks", slowly)
    async with asyncio.timeout(60):
        # The first node serves its snapshot before the other is back.
        await use(
            tmp_path,
            beside_another,
            restore_timeout_seconds=0,
            restore_wait_seconds=0,
            restore_after_crash=True,
        )
    assert await use(tmp_path, node_id="n2") == {key: VALUES[key] for key in KEYS[100:]}


@pytest.mark.slow
async def test_a_node_that_is_stopped_while_it_waits_for_a_later_snapshot_keeps_its_own(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Written anew, it would seem to be the later one."""
    caplog.set_level("INFO")
    await use(tmp_path, fill)
    await use(tmp_path, fill, node_id="n2")
    before = files_in(tmp_path)
    async with AsyncExitStack() as stack:
        ahead = NodeServer(Settings(**{**TEST_SETTINGS, "node_id": "n2", "data_dir": tmp_path}))
        seeds = (await ahead.start(),)
        stack.push_async_callback(ahead.stop)
        waiting = NodeServer(Settings(**{**TEST_SETTINGS, "data_dir": tmp_path, "seeds": seeds}))
        await waiting.start()
        stack.push_async_callback(waiting.stop)
        joining = asyncio.create_task(waiting.join())
        await until(lambda: "waiting for n2" in caplog.text)
        joining.cancel()
        await asyncio.wait((joining,))
    assert files_in(tmp_path) == before


async def most_read(server: NodeServer, hour: int) -> dict[str, int]:
    async with Client(address_of(server), timeout=20) as client:
        answer = await client.nodes.at(address_of(server)).admin.HotKeys(HotKeysRequest(hour=hour))
        return {hot.key: hot.reads for hot in answer.keys}


@pytest.mark.slow
async def test_the_keys_that_were_read_most_are_known_after_a_restart(tmp_path: Path) -> None:
    """And after another one, in which nothing was read."""

    async def read(server: NodeServer, client: Client) -> None:
        for _ in range(50):
            await client.get_many(["often", "missing"])
        assert (await most_read(server, 1)).items() >= {"often": 50, "missing": 50}.items()

    async def look(server: NodeServer, _: Client) -> None:
        assert (await most_read(server, 1)).items() >= {"often": 50, "missing": 50}.items()
        assert await most_read(server, 2) == {}

    # Not `use`: after as many reads as that makes, a node may count only a sample.
    async with AsyncExitStack() as stack:
        server = await started(stack, data_dir=tmp_path)
        await read(server, await stack.enter_async_context(Client(address_of(server), timeout=20)))
    for _ in range(2):
        await use(tmp_path, look)


@pytest.mark.slow
async def test_the_keys_that_were_read_most_come_from_a_snapshot_that_is_not_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As while other nodes live on, which a rolling update leaves with the entries."""

    async def look(server: NodeServer, _: Client) -> None:
        assert KEYS[0] in await most_read(server, 1)

    async def find_running(recovery: Recovery) -> None:
        recovery.stage, recovery.node_ids = Stage.RUNNING, ["n2"]

    await use(tmp_path, fill)
    monkeypatch.setattr(Recovery, "poll", find_running)
    assert await use(tmp_path, look) == {}


@pytest.mark.slow
async def test_times_to_live_go_on_while_the_node_is_away(tmp_path: Path) -> None:
    async def fill_for_a_while(_: NodeServer, client: Client) -> None:
        await client.set_many({KEYS[0]: b"brief"}, ttl=0.5)
        await client.set_many({KEYS[1]: b"long"}, ttl=3_600)

    await use(tmp_path, fill_for_a_while)
    time.sleep(0.5)  # noqa: ASYNC251  (nothing else runs)
    assert await use(tmp_path) == {KEYS[1]: b"long"}


@pytest.mark.slow
async def test_a_damaged_snapshot_is_skipped_for_the_one_before_on_request(tmp_path: Path) -> None:
    async def fill_twice(server: NodeServer, client: Client) -> None:
        await fill(server, client)
        told = await snapshot(server, client)
        assert told.entries == len(KEYS)
        assert size_of(told.path) == told.bytes
        await client.set_many({KEYS[0]: b"later"})

    await use(tmp_path, fill_twice)
    *_, last = files_in(tmp_path)
    content = bytearray(last.read_bytes())
    content[len(content) // 3] ^= 1
    last.write_bytes(content)
    assert await use(tmp_path, skip_unusable_files=True) == VALUES
    assert last.read_bytes() == content


@pytest.mark.slow
async def test_a_full_disk_is_reported_and_costs_nothing_else(tmp_path: Path) -> None:
    async def write_on_a_full_disk(server: NodeServer, client: Client) -> None:
        await snapshot(server, client)
        with (
            limited(resource.RLIMIT_FSIZE, 5_000),
            pytest.raises(ResourceExhausted, match="could not be written"),
        ):
            await snapshot(server, client)
        assert await client.get(KEYS[0]) == VALUES[KEYS[0]]
        assert len(files_in(tmp_path)) == 1
        assert server._snapshots.stats.is_failing
        await snapshot(server, client)
        assert not server._snapshots.stats.is_failing

    await use(tmp_path, fill, write_on_a_full_disk)


@pytest.mark.parametrize("journal", ["none", "write"])
async def test_snapshots_are_written_on_schedule_only_after_a_change(tmp_path: Path, journal: str) -> None:
    async def work(server: NodeServer, client: Client) -> None:
        stats = server._snapshots.stats

        async def written_when_idle() -> int:
            since_ms = time.time() * 1_000 + 1
            await until(lambda: stats.unchanged_at_ms > since_ms)
            return stats.written

        changes: list[Callable[[], Awaitable[object]]] = [
            lambda: client.set("key", b"1"),
            lambda: client.set("key", b"2"),
            lambda: client.delete("key"),
            lambda: client.invalidate_tag("t"),
            lambda: asyncio.to_thread(stats.latest.path.unlink),  # type: ignore[union-attr]
        ]
        for change in changes:
            written = await written_when_idle()
            await client.get("key")
            assert await written_when_idle() == written
            await change()
            assert await written_when_idle() > written

    await use(tmp_path, work, snapshot_seconds=0.02, journal=journal)


@pytest.mark.slow
async def test_without_a_schedule_the_snapshot_of_the_last_stop_counts_once(tmp_path: Path) -> None:
    """It is gone before the node takes any write."""
    await use(tmp_path, fill)
    async with AsyncExitStack() as stack:
        await started(stack, data_dir=tmp_path, snapshot_seconds=0)
        assert not files_in(tmp_path)
    assert await use(tmp_path, snapshot_seconds=0) == VALUES


@pytest.mark.slow
async def test_a_snapshot_has_what_was_written_before_it_was_asked_for(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even if another one, which has passed these entries, is being written. Those who wait share one."""
    begun, let_go, complete = threading.Event(), threading.Event(), DataFolder.complete

    def later(*arguments: Any) -> Any:
        begun.set()
        let_go.wait()
        return complete(*arguments)

    async def ask_meanwhile(server: NodeServer, client: Client) -> None:
        asked = [asyncio.create_task(server._snapshots.write(server._node))]
        try:
            await until(begun.is_set)
            await fill(server, client)
            asked += [asyncio.create_task(server._snapshots.write(server._node)) for _ in range(2)]
            await asyncio.sleep(0)
        finally:
            let_go.set()
        first, second, third = await asyncio.gather(*asked)
        assert (first.entries, second.entries) == (0, len(KEYS))
        assert third is second

    monkeypatch.setattr(DataFolder, "complete", later)
    await use(tmp_path, ask_meanwhile)


@pytest.mark.slow
async def test_a_node_that_went_before_the_others_does_not_bring_back_what_they_replaced(
    tmp_path: Path,
) -> None:
    """The new value has expired, so nothing is left of it."""
    async with AsyncExitStack() as stack:
        staying = await started(stack, node_id="n2", data_dir=tmp_path)
        client = await stack.enter_async_context(Client(address_of(staying), timeout=20))
        async with AsyncExitStack() as first:
            going = await started(first, data_dir=tmp_path, seeds=(address_of(staying),), drain_seconds=60)
            await until(
                lambda: all(len(each._node.ownership.configuration.records) == 2 for each in (going, staying))
            )
            await fill(going, client)
        await until(lambda: len(staying._node.ownership.configuration.records) == 1)
        await client.set(KEYS[0], b"brief", ttl=0.001)
        await until(lambda: not staying._node.shard.holds(KEYS[0]))
    async with AsyncExitStack() as stack:
        staying = await started(stack, node_id="n2", data_dir=tmp_path)
        found = await use(tmp_path, seeds=(address_of(staying),))
    assert found == {key: VALUES[key] for key in KEYS[1:]}


async def test_a_folder_that_cannot_be_used_is_an_error_at_the_start(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    with pytest.raises((OSError, CacheServiceError)):
        await use(file)


@pytest.mark.slow
async def test_two_nodes_do_not_share_a_folder(tmp_path: Path) -> None:
    async def start_another(_: NodeServer, __: Client) -> None:
        with pytest.raises(OSError, match="each cluster needs its own data_dir"):
            await use(tmp_path, cluster_id="other")

    await use(tmp_path, fill, start_another)
    assert await use(tmp_path) == VALUES


@pytest.mark.slow
async def test_a_change_of_the_cluster_does_not_cost_a_stopping_node_its_last_snapshot(
    tmp_path: Path,
) -> None:
    async def stop_with_others(server: NodeServer, client: Client) -> None:
        await snapshot(server, client)
        await fill(server, client)
        stopping = asyncio.create_task(server._snapshots.write_final(server._node, 0))
        await asyncio.sleep(0)
        server._snapshots.balanced()
        await stopping

    await use(tmp_path, stop_with_others)
    assert await use(tmp_path) == VALUES


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("handoff", [1, 2])
async def test_the_snapshot_after_a_handoff_is_left_out_if_another_begins(handoff: int) -> None:
    snapshots = Snapshots(persistence_config(Settings()), ManualClock())
    snapshots.balanced(1)
    snapshots.term_began(handoff)
    await asyncio.sleep(AFTER_HANDOFF_SECONDS + 1)
    assert snapshots._snapshot_requested.is_set() == (handoff == 1)
    snapshots.balanced(handoff)
    await asyncio.sleep(AFTER_HANDOFF_SECONDS + 1)
    assert snapshots._snapshot_requested.is_set()


@pytest.mark.slow
async def test_a_volume_that_hangs_does_not_keep_a_node_from_stopping(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("cacheservice.persistence.snapshot.FINAL_SNAPSHOT_SECONDS", 0.1)
    begun, let_go = threading.Event(), threading.Event()

    def hang(*_: object) -> None:
        begun.set()
        let_go.wait()

    async def stop_while_it_hangs(server: NodeServer, client: Client) -> None:
        monkeypatch.setattr(DataFolder, "add", hang)
        writing = asyncio.create_task(snapshot(server, client))
        try:
            await until(begun.is_set)
            async with asyncio.timeout(20):
                await server.drain(0)
        finally:
            let_go.set()
            await asyncio.wait((writing,))
            writing.exception()

    await use(tmp_path, fill, stop_while_it_hangs)
