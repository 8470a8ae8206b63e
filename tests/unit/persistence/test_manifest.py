"""A vote survives a restart, and vouches only for the files that were beside it."""

import os
import resource
import shutil
from pathlib import Path

import pytest

from cacheservice.node.changes import Change
from cacheservice.node.cluster.configuration import Configuration, GivenUp
from cacheservice.node.cluster.messages import Vote
from cacheservice.node.returning.fingerprints import FINGERPRINT_BYTES, MAX_FINGERPRINTS
from cacheservice.node.returning.given_up import MAX_LATER
from cacheservice.node.shard import merging
from cacheservice.node.shard.observer import Deleter
from cacheservice.persistence.manifest import MANIFEST_FILES, ManifestFile
from cacheservice.server.codecs.configuration import vote_from_bytes, vote_to_bytes
from cacheservice.store import Entry
from tests.resource_limits import limited
from tests.unit.persistence.lives import KEYS, fill, life


@pytest.mark.parametrize("torn", MANIFEST_FILES)
async def test_a_vote_survives_a_torn_copy(tmp_path: Path, torn: str) -> None:
    async with life(tmp_path) as node:
        first = node.snapshots.vote_storage(vote_to_bytes, vote_from_bytes)
        assert first is not None
        assert await first.save(Vote(7))
    path = tmp_path / "n1" / torn
    path.write_bytes(path.read_bytes()[:60])
    async with life(tmp_path) as node:
        second = node.snapshots.vote_storage(vote_to_bytes, vote_from_bytes)
    assert second is not None
    assert (second.disk, second.vote) == (first.disk, Vote(7))


@pytest.mark.parametrize("is_repaired", [False, True])
async def test_no_write_is_durable_before_the_vote(tmp_path: Path, is_repaired: bool) -> None:
    async with life(tmp_path, journal="write") as node:
        storage, journal = (
            node.snapshots.vote_storage(vote_to_bytes, vote_from_bytes),
            node.node.shard.disk.journal,
        )
        assert storage is not None
        assert journal is not None
        await node.set("before")
        path = tmp_path / "n1" / MANIFEST_FILES[0]
        path.unlink()
        path.mkdir()
        assert not await storage.save(Vote(7))
        if is_repaired:
            path.rmdir()
        await node.set("after")
        assert journal.refuses(["after"]) != is_repaired
    if is_repaired:
        async with life(tmp_path, journal="write") as node:
            storage = node.snapshots.vote_storage(vote_to_bytes, vote_from_bytes)
        assert storage is not None
        assert storage.vote == Vote(7)


def test_a_vote_with_the_largest_list_of_written_keys_fits_on_a_full_volume(tmp_path: Path) -> None:
    written = bytes(MAX_FINGERPRINTS * FINGERPRINT_BYTES)
    given_up = GivenUp(1, written=written, later=bytes(MAX_LATER * FINGERPRINT_BYTES))
    vote = vote_to_bytes(Vote(7, Configuration(7, given_up=given_up)))
    manifest = ManifestFile(tmp_path, "shop", "n1")
    manifest.update(vote=b"small")
    with limited(resource.RLIMIT_FSIZE, (tmp_path / MANIFEST_FILES[0]).stat().st_size):
        manifest.update(vote=vote)
    assert ManifestFile(tmp_path, "shop", "n1").content.vote == vote


def test_the_smaller_manifest_of_an_earlier_version_takes_a_vote_on_a_full_volume(tmp_path: Path) -> None:
    ManifestFile(tmp_path, "shop", "n1").update(vote=b"earlier")
    for name in MANIFEST_FILES:
        os.truncate(tmp_path / name, 64 << 10)
    with limited(resource.RLIMIT_FSIZE, 64 << 10):
        ManifestFile(tmp_path, "shop", "n1").update(vote=b"later")
    assert ManifestFile(tmp_path, "shop", "n1").content.vote == b"later"


def test_a_clone_for_another_node_has_no_vote(tmp_path: Path) -> None:
    original = ManifestFile(tmp_path, "shop", "n1")
    original.update(vote=b"\xff")
    clone = ManifestFile(tmp_path, "shop", "n2").content
    assert not clone.vote
    assert clone.disk != original.content.disk


@pytest.mark.parametrize("change", ["", "*.journal", "*.snapshot", "backup", "setting"])
async def test_changed_files_are_reported_as_a_gap(tmp_path: Path, change: str) -> None:
    await fill(tmp_path, journal="second" if change == "setting" else "write")
    folder = tmp_path / "n1"
    if change == "backup":
        shutil.copy(min(folder.glob("*.snapshot")), folder / "900000000000000.snapshot")
    elif "*" in change:
        max(folder.glob(change)).unlink()
    for _ in range(2):  # Also after a snapshot, as long as the cluster has not heard of the gap.
        async with life(tmp_path) as node:
            assert node.node.agreement.recovered.has_journal_gap == bool(change)
            await node.snapshot()


async def test_a_lower_version_is_replayed_after_a_discarded_tombstone(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        shard = node.node.shard
        shard.remove(KEYS[0], 9, Deleter.CLIENT)
        await node.set(KEYS[1])
        shard.discard(KEYS[0])
        merging.merge(shard, Change.of(KEYS[0], Entry(b"acknowledged", 5, 0)))
    async with life(tmp_path) as node:
        assert node.held() == KEYS[:2]


async def test_a_confirmation_waits_for_records_that_are_being_written(tmp_path: Path) -> None:
    async with life(tmp_path) as node:
        journal = node.node.shard.disk.journal
        assert journal is not None
        journal.removed("key", 9)
        records = journal.take()
        assert journal.needs_sync(["key"])
        records.complete()
        assert not journal.needs_sync(["key"])


def test_a_vote_with_the_earlier_field_numbers_is_refused(tmp_path: Path) -> None:
    ManifestFile(tmp_path, "shop", "n1").update(vote=b"vote")
    for path in tmp_path.iterdir():
        path.write_bytes(b"cacheservice manifest 1\n" + path.read_bytes().partition(b"\n")[2])
    found = ManifestFile(tmp_path, "shop", "n1")
    assert not found.content.vote
    assert [str(error) for error in found.unusable.values()] == ["it was written by another version"] * 2
