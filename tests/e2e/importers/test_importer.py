"""An import into a real node, which services use meanwhile."""

import asyncio
import signal
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager
from threading import Event, Timer
from typing import Any

import pytest

from cacheservice import SyncClient
from cacheservice.client import Client
from cacheservice.clock import ManualClock, SystemClock
from cacheservice.errors import LoadFailed, Unavailable
from cacheservice.keys import to_text
from cacheservice.testing import LocalCluster, NodeProcess, free_port, wait_until
from cacheservice.tools.importers import importer as module
from cacheservice.tools.importers.importer import BEING_LOADED, Importer
from cacheservice.tools.importers.key_rules import KeyRules
from cacheservice.tools.importers.source import KeyBatch, Position, SourceFailed, SourceValue
from cacheservice.tools.importers.tally import KeyCount, KeyTally
from cacheservice.tools.importers.writer import EXCEEDS_MESSAGE_LIMIT, EntryWriter
from tests.e2e.processes import short_leases
from tests.waiting import until

MAX_VALUE_BYTES = 100_000

pytestmark = pytest.mark.usefixtures("patient_connections")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    folder = tmp_path_factory.mktemp("import")
    flags = (
        "--max-value-bytes",
        str(MAX_VALUE_BYTES),
        "--slow-failure-seconds",
        "0",
        *short_leases(folder, "paused"),
    )
    made = NodeProcess(folder, "n1", *flags)
    made.wait_ready()
    yield made
    assert made.stop() == 0


class Pairs:
    """A source with these values, in batches of `size`. `meanwhile` is called before they are read."""

    other_databases: Mapping[int, int] = {}

    def __init__(
        self,
        values: Mapping[bytes, SourceValue | None],
        size: int = 1_000,
        meanwhile: Callable[[], object] = lambda: None,
    ) -> None:
        self._values = values
        self._size = size
        self._meanwhile = meanwhile
        self.is_closed = False

    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        keys = list(self._values)
        for at in range(start["at"] if start else 0, len(keys), self._size):
            batch = keys[at : at + self._size]
            yield KeyBatch(batch, self._read, KeyTally(), {"at": at + len(batch)})

    def _read(self, keys: list[bytes]) -> dict[bytes, SourceValue]:
        self._meanwhile()
        return {key: value for key in keys if (value := self._values[key]) is not None}

    def progress(self) -> float:
        return 0

    def close(self) -> None:
        self.is_closed = True


def values_of(*keys: str) -> dict[bytes, SourceValue]:
    return {key.encode(): SourceValue(b"imported", 0) for key in keys}


@asynccontextmanager
async def importing(
    address: str, source: Pairs, timeout: float = 10, rename: Sequence[str] = (), **options: Any
) -> AsyncIterator[Importer]:
    """An importer with these options, which has not begun."""
    writing = {name: options.pop(name) for name in ("clock", "overwrite") if name in options}
    async with Client(address, timeout=timeout) as client:
        writer = EntryWriter(client, **{"clock": SystemClock(), **writing})
        yield Importer(source, writer, KeyRules(rename=rename), **options)


def imported(node: NodeProcess, source: Pairs, **options: Any) -> KeyTally:
    """Imports everything."""

    async def run() -> KeyTally:
        async with importing(node.address, source, **options) as importer:
            await importer.run()
            return importer.tally

    tally = asyncio.run(run())
    assert source.is_closed
    return tally


def test_a_collection_that_is_there_is_kept(node: NodeProcess, cache: SyncClient) -> None:
    cache.sorted_set("feed").add({"post": 1})
    assert imported(node, Pairs(values_of("feed"), 1_000)) == KeyTally(kept=1)


def test_concurrent_writes_win_over_imported_entries(node: NodeProcess, cache: SyncClient) -> None:
    cache.set("there", b"own")
    cache.set("deleted", b"own")
    cache.delete("deleted")

    def meanwhile() -> None:
        cache.set("written", b"own")
        cache.delete("removed")
        cache.invalidate_prefix("covered:")

    source = Pairs(values_of("there", "deleted", "written", "removed", "covered:1", "new"), 1_000, meanwhile)
    tally = imported(node, source)
    assert tally == KeyTally(imported=2, kept=4)
    assert {entry.key: entry.value for entry in cache.scan(values=True)} == {
        "there": b"own",
        "written": b"own",
        "new": b"imported",
        # This was deleted before the import had begun. The source still has it.
        "deleted": b"imported",
    }


def test_overwrite_replaces_the_value_and_its_ttl(node: NodeProcess, cache: SyncClient) -> None:
    cache.set("there", b"own", ttl=100)
    assert imported(node, Pairs(values_of("there", "new")), overwrite=True) == KeyTally(imported=2)
    assert cache.get_many(["there", "new"]) == {"there": b"imported", "new": b"imported"}
    assert cache.lookup("there").ttl is None


def test_services_wait_for_the_import_instead_of_the_database(node: NodeProcess, cache: SyncClient) -> None:
    def load(key: str) -> bytes:
        raise AssertionError(f"{key} was loaded")

    with ThreadPoolExecutor(1) as service:
        answers: list[Future[bytes | None]] = []

        def meanwhile() -> None:
            answers.append(service.submit(cache.get_or_load, "k", load))
            wait_until(lambda: node.stats().waiting == 1, "the service waits")

        assert imported(node, Pairs(values_of("k"), 1, meanwhile)) == KeyTally(imported=1)
        assert answers[0].result() == b"imported"


def test_the_import_waits_for_services_that_load(node: NodeProcess, cache: SyncClient) -> None:
    is_loading, may_end = Event(), Event()

    def load(_: str) -> bytes:
        is_loading.set()
        may_end.wait()
        return b"fresh"

    with ThreadPoolExecutor(1) as service:
        answer = service.submit(cache.get_or_load, "k", load)
        is_loading.wait()
        source = Pairs(values_of("k", "other"), 2, may_end.set)
        assert imported(node, source) == KeyTally(imported=1, kept=1)
        assert answer.result() == b"fresh"
    assert cache.get("k") == b"fresh"


def test_a_load_that_does_not_end_is_left_to_the_service(
    node: NodeProcess, cache: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "GIVE_UP_SECONDS", 0.3)

    def load(_: str) -> bytes:
        assert imported(node, Pairs(values_of("k"))) == KeyTally(left_out={BEING_LOADED: KeyCount(1, "k")})
        return b"fresh"

    assert cache.get_or_load("k", load) == b"fresh"


def test_after_a_failed_load_the_value_of_the_source_is_good(node: NodeProcess, cache: SyncClient) -> None:
    def load(_: str) -> bytes:
        raise OSError("the database is down")

    for _ in range(3):
        with pytest.raises((OSError, LoadFailed)):
            cache.get_or_load("k", load)
    assert imported(node, Pairs(values_of("k"))) == KeyTally(imported=1)
    assert cache.get_or_load("k", load) == b"imported"


def test_leases_of_what_is_gone_are_given_back(node: NodeProcess, cache: SyncClient) -> None:
    clock = ManualClock()
    gone: dict[bytes, SourceValue | None] = {
        b"gone": None,
        b"late": SourceValue(b"v", clock.now_ms() + 1_000),
    }
    assert imported(node, Pairs(gone, 2, lambda: clock.advance(1_000)), clock=clock) == KeyTally(gone=2)
    failed = node.stats().loads_failed
    assert cache.get_or_load_many(["gone", "late"], lambda keys: dict.fromkeys(keys, b"own"))
    # Otherwise the service would have waited until the leases expire, which counts as failure.
    assert node.stats().loads_failed == failed


def test_times_to_live_keep_running_during_the_import(node: NodeProcess, cache: SyncClient) -> None:
    clock = ManualClock()
    now = clock.now_ms()
    values = {
        b"short": SourceValue(b"v", now + 1_000_000),
        b"never": SourceValue(b"v", 0),
        b"longer than ten years": SourceValue(b"v", now + 2 * 315_360_000_000),
    }
    assert imported(node, Pairs(values, 3, lambda: clock.advance(400_000)), clock=clock).imported == 3
    assert 500 < (cache.lookup("short").ttl or 0) <= 600
    assert cache.lookup("never").ttl is None
    assert 315_359_000 < (cache.lookup("longer than ten years").ttl or 0) <= 315_360_000


def test_refused_entries_are_counted_and_the_rest_is_imported(node: NodeProcess, cache: SyncClient) -> None:
    values = {
        **values_of("a", "x" * 3_072, "x" * 3_073, "", "b"),
        b"\xff": SourceValue(b"v", 0),
        b"large": SourceValue(bytes(MAX_VALUE_BYTES), 0),
        b"larger": SourceValue(bytes(MAX_VALUE_BYTES + 1), 0),
        # More than a message to the node may have.
        b"huge": SourceValue(bytes(40_000_000), 0),
    }
    tally = imported(node, Pairs(values))
    assert tally.imported == 6
    assert tally.left_out == {
        "key must be 1 to 3072 bytes of UTF-8": KeyCount(1, "x" * 3_073),
        f"value must be at most {MAX_VALUE_BYTES} bytes (max_value_bytes of the nodes)": KeyCount(
            1, "larger"
        ),
        EXCEEDS_MESSAGE_LIMIT: KeyCount(1, "huge"),
    }
    assert tally.total == len(values)
    escaped = {to_text(b""), to_text(b"\xff")}
    assert {entry.key for entry in cache.scan()} == {"a", "x" * 3_072, "b", "large", *escaped}


def test_keys_that_get_the_same_name(node: NodeProcess, cache: SyncClient) -> None:
    source = Pairs(values_of("a:1", "b:1", "c:1"), 2)
    assert imported(node, source, rename=["a:*=n:*", "b:*=n:*", "c:*=n:*"]) == KeyTally(imported=1, kept=2)
    assert cache.get("n:1") == b"imported"


def test_a_node_that_pauses_costs_nothing(node: NodeProcess, cache: SyncClient) -> None:
    """It takes the first leases, and does not answer until the import has tried again."""
    paused: list[Timer] = []
    keys = [f"paused:{number}" for number in range(100)]

    def meanwhile() -> None:
        if not paused:
            node.pause()
            paused.append(Timer(1.5, node.signal, (signal.SIGCONT,)))
            paused[0].start()

    tally = imported(node, Pairs(values_of(*keys), 10, meanwhile), timeout=0.5)
    assert tally.imported + tally.kept == tally.total == 100
    assert len(cache.get_many(keys)) == 100


async def test_without_a_node_it_gives_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "GIVE_UP_SECONDS", 0.2)
    source = Pairs(values_of("a", "b"), 1)
    async with importing(f"127.0.0.1:{free_port()}", source, timeout=1) as importer:
        with pytest.raises(Unavailable):
            await importer.run()
    assert (importer.position, importer.tally) == (None, KeyTally())
    assert source.is_closed


@pytest.mark.usefixtures("cache")
async def test_an_import_can_be_stopped_and_resumes_later(node: NodeProcess) -> None:
    values = values_of(*(f"k{number}" for number in range(100)))
    async with importing(node.address, Pairs(values, 10)) as first:
        await first.run(lambda: first.stop() if first.tally.total >= 30 else None)
    assert first.is_stopped
    assert 30 <= first.tally.imported < 100
    assert first.position == {"at": first.tally.imported}
    rest = Pairs(values, 10)
    async with importing(node.address, rest, start=first.position, tally=first.tally) as second:
        await second.run()
    assert second.tally == KeyTally(imported=100)


class FailingPairs(Pairs):
    def batches(self, start: Position | None) -> Iterator[KeyBatch]:
        yield from super().batches(start)
        raise SourceFailed("the end is missing")


async def test_entries_read_before_a_source_fails_are_imported(node: NodeProcess, cache: SyncClient) -> None:
    async with importing(node.address, FailingPairs(values_of("a", "b"), 1)) as importer:
        with pytest.raises(SourceFailed, match="the end"):
            await importer.run()
    assert importer.tally == KeyTally(imported=2)
    assert cache.get_many(["a", "b"]).keys() == {"a", "b"}


@pytest.mark.usefixtures("cache")
def test_the_rate_is_a_limit(node: NodeProcess) -> None:
    began = time.monotonic()
    assert imported(node, Pairs(values_of(*map(str, range(50))), 10), rate=100).imported == 50
    # The first batch does not wait.
    assert time.monotonic() - began >= 0.39


async def test_keys_whose_primary_changes_are_imported_by_the_next_attempt() -> None:
    keys, tally = [f"k{number}" for number in range(40)], KeyTally()
    async with LocalCluster(2) as cluster, Client(cluster.addresses[0], timeout=30) as client:

        async def read(wanted: list[str]) -> dict[str, SourceValue]:
            if "n2" in cluster.servers:
                await client.delete_many(keys[:20])
                await cluster.remove("n2")
                # A write that the new term interrupts is stored too, but its next attempt counts it as kept.
                await until(lambda: cluster.servers["n1"]._node.ownership.configuration.members == {"n1"})
            return dict.fromkeys(wanted, SourceValue(b"imported", 0))

        writer = EntryWriter(client, SystemClock())
        moved = await writer.write(keys, read, tally)
        assert moved
        assert not await writer.write(list(moved), read, tally)
        assert tally == KeyTally(imported=20, kept=20)
