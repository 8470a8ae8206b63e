"""Large collections that leave and enter real servers in pieces: uploads, scans, exports, backups, copies."""

import io
from base64 import urlsafe_b64encode
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cacheservice.client import Client
from cacheservice.clock import SystemClock
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import InvalidArgument, NamespaceFull, WrongKind
from cacheservice.peer.v1.peer_pb2 import ExportCursor
from cacheservice.server.app import NodeServer
from cacheservice.tools.backups import Backup, BackupReader, Restore
from cacheservice.tools.importers.copier import Copier
from cacheservice.tools.importers.packing import packed_hash, packed_list, packed_set, packed_sorted_set
from cacheservice.tools.importers.tally import KeyTally
from cacheservice.tools.importers.uploads import each_of, upload
from cacheservice.v1 import cache_pb2 as pb
from tests.unit.server.internals import drop_export_pins, pinned_keys
from tests.unit.server.serving import address_of, started, two_settled
from tests.unit.server.telemetry.fetching import samples_of

NAMES = [b"%030d" % number for number in range(2_500)]
COLUMNS = ("key", "members", "elements", "scores", "tags")
ROWS = {
    "a:hash": (NAMES, NAMES[::-1], [], ["t"]),
    "a:list": ([], NAMES * 2, [], ["t"]),
    "a:set": (NAMES, [], [], ["t"]),
    "a:sorted": (NAMES[::-1], [], list(range(-2_499, 1)), ["t"]),
    "a:value": ([], [], [], []),
}
SMALL_MESSAGES = {"max_message_bytes": "128KiB", "max_value_bytes": "1KiB"}


async def client_of(stack: AsyncExitStack, server: NodeServer) -> Client:
    return await stack.enter_async_context(Client(address_of(server), timeout=20))


async def fill(cache: Client) -> None:
    await cache.set("a:value", b"v")
    for key, pieces in {
        "a:hash": packed_hash(((name, NAMES[~row], 0) for row, name in enumerate(NAMES)), 0),
        "a:list": packed_list(NAMES * 2),
        "a:set": packed_set(NAMES[::2] + NAMES),
        "a:sorted": packed_sorted_set((name, sign * float(name)) for sign in (1, -1) for name in NAMES),
    }.items():
        await upload(cache, driver_pb2.SetRequest(key=key, tags=["t"], ttl_seconds=600), each_of(pieces), 0)


async def rows_of(cache: Client) -> dict[str, Any]:
    rows = [
        row
        async for batch in cache.export("", COLUMNS)
        for row in zip(*map(batch.to_list, COLUMNS), strict=True)
    ]
    assert len(rows) == len({row[0] for row in rows})
    return {row[0]: row[1:] for row in rows}


def after_first_pieces(cache: Client, server: NodeServer, method: str, *, loses_pins: bool) -> None:
    """Has the list written to once, when its first piece has been read."""
    fetch, pushes = getattr(cache, method), [b"new"]

    async def meddling(*arguments: Any) -> Any:
        page = await fetch(*arguments)
        if "a:list" in pinned_keys(server) and pushes:
            await cache.list("a:list").push(pushes.pop())
            if loses_pins:
                drop_export_pins(server, "a:list")
        return page

    setattr(cache, method, meddling)


def rows_after(*, loses_pins: bool) -> dict[str, Any]:
    return ROWS | {"a:list": ([], NAMES * 2 + [b"new"] * loses_pins, [], ["t"])}


async def test_each_step_of_an_upload_may_be_repeated_and_none_left_out() -> None:
    async with AsyncExitStack() as stack:
        servers = await two_settled(stack)
        cache = await client_of(stack, servers[0])
        pieces = list(packed_list(NAMES))

        async def step(number: int, value: bytes, server: NodeServer) -> driver_pb2.SetResponse:
            request = driver_pb2.SetRequest(key="k", value=value, collection=True, if_absent=True)
            request.upload.CopyFrom(driver_pb2.Upload(id=bytes(16), pieces=number, commit=not value))
            return await cache.nodes.call(
                lambda node, timeout: node.driver.Set(request, timeout=timeout),
                idempotent=True,
                first=address_of(server),
            )

        for number, piece in enumerate(pieces):
            for ahead in (piece, b""):
                assert (
                    await step(number + 1, ahead, servers[0])
                ).reason == driver_pb2.NOT_STORED_REASON_UPLOAD_UNKNOWN
            for server in servers:
                assert (await step(number, piece, server)).reason == driver_pb2.NOT_STORED_REASON_STAGED
        assert await cache.list("k").range() == []
        first, again = [await step(len(pieces), b"", server) for server in servers]
        assert (first.outcome, again.outcome) == (pb.SET_OUTCOME_STORED,) * 2
        assert first.version == again.version
        assert await cache.list("k").range() == NAMES


async def test_a_refused_upload_leaves_nothing() -> None:
    async with AsyncExitStack() as stack:
        server = await started(stack, max_memory="16MiB", http_listen="127.0.0.1:0")
        cache = await client_of(stack, server)
        await cache.set("k", b"old")
        [piece] = packed_set([b"a"])
        for error, pieces in (WrongKind, [piece, *packed_list([b"a"])]), (InvalidArgument, [piece[:-1]]):
            with pytest.raises(error):
                await upload(cache, driver_pb2.SetRequest(key="k"), each_of(pieces), 0)
        refused = await upload(cache, driver_pb2.SetRequest(key="k", if_absent=True), each_of([piece]), 0)
        assert refused is not None
        assert refused.reason == driver_pb2.NOT_STORED_REASON_CONDITION
        assert await cache.get("k") == b"old"
        assert (await samples_of(server.http_port))["cacheservice_collection_staged_bytes", frozenset()] == 0


async def test_an_unconditional_upload_that_can_never_fit_removes_an_evictable_value() -> None:
    async with AsyncExitStack() as stack:
        shares = {"page": {"share": 0.01}, "job": {"policy": "noeviction", "share": 0.01}}
        server = await started(stack, max_memory="16MiB", max_value_bytes="1KiB", namespaces=shares)
        cache = await client_of(stack, server)
        for elements, announced in ([b"a"], 1 << 20), (NAMES * 3, 0), ([bytes(100_000)], 0):
            for request, left in (
                (driver_pb2.SetRequest(key="page:a"), None),
                (driver_pb2.SetRequest(key="page:a", if_present=True), b"old"),
                (driver_pb2.SetRequest(key="job:a"), b"old"),
            ):
                await cache.set(request.key, b"old")
                with pytest.raises((NamespaceFull, InvalidArgument)):
                    await upload(cache, request, each_of(packed_list(elements)), announced)
                assert await cache.get(request.key) == left


@pytest.mark.slow
async def test_an_upload_survives_a_restart_from_the_journal(tmp_path: Path) -> None:
    for is_restarted in (False, True):
        async with AsyncExitStack() as stack:
            namespaces = {"a": {"journal": "write"}}
            cache = await client_of(stack, await started(stack, data_dir=tmp_path, namespaces=namespaces))
            if not is_restarted:
                await fill(cache)
            assert await rows_of(cache) == ROWS


@pytest.mark.slow
@pytest.mark.parametrize("loses_pins", [False, True])
async def test_an_export_has_one_version_of_each_collection(loses_pins: bool) -> None:
    async with AsyncExitStack() as stack:
        server = await started(stack, **SMALL_MESSAGES)
        cache = await client_of(stack, server)
        await fill(cache)
        after_first_pieces(cache, server, "export_page", loses_pins=loses_pins)
        assert await rows_of(cache) == rows_after(loses_pins=loses_pins)
        assert not pinned_keys(server)


@pytest.mark.slow
@pytest.mark.parametrize(("loses_pins", "colocated"), [(False, "a"), (True, "other")])
async def test_a_backup_has_one_version_of_each_collection(loses_pins: bool, colocated: str) -> None:
    async with AsyncExitStack() as stack:
        server = await started(stack, namespaces={colocated: {"colocate": True}}, **SMALL_MESSAGES)
        cache, target = await client_of(stack, server), await client_of(stack, (await two_settled(stack))[0])
        await fill(cache)
        after_first_pieces(cache, server, "scan_page", loses_pins=loses_pins)
        file = io.BytesIO()
        await Backup(cache, file, SystemClock()).run()
        backup = BackupReader(file)
        assert backup.entries == len(ROWS)
        for prefix, expected in (
            ("a:s", KeyTally(imported=2, not_selected=3)),
            ("", KeyTally(imported=3, kept=2)),
        ):
            restore = Restore(target, backup, SystemClock(), prefix)
            await restore.run()
            assert restore.tally == expected
        assert await rows_of(target) == rows_after(loses_pins=loses_pins)
        assert sum([300 < (entry.ttl or 0) <= 660 async for entry in target.scan()]) == 4


@pytest.mark.slow
@pytest.mark.parametrize("loses_pins", [False, True])
async def test_a_copy_ends_with_the_latest_version(loses_pins: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.tools.importers.copier.RECHECK_SECONDS", 0)
    async with AsyncExitStack() as stack:
        server = await started(stack, namespaces={"other": {"colocate": loses_pins}})
        cache, target = await client_of(stack, server), await client_of(stack, await started(stack))
        await fill(cache)
        after_first_pieces(cache, server, "scan_page", loses_pins=loses_pins)
        copier = Copier(cache, target)
        await copier.run()
        assert copier.tally == KeyTally(imported=len(ROWS))
        assert await rows_of(target) == rows_after(loses_pins=True)


async def test_a_token_cannot_name_a_key_outside_its_prefix() -> None:
    async with AsyncExitStack() as stack:
        cache = await client_of(stack, await started(stack))
        token = urlsafe_b64encode(ExportCursor(export_id=bytes(16), key="b:secret").SerializeToString())
        with pytest.raises(InvalidArgument, match="page_token"):
            await cache.scan_page(pb.ScanRequest(prefix="a:", page_token=token.decode()))
