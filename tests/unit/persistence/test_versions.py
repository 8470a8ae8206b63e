"""Versions are fencing tokens, so they must grow across a restart, whatever the wall clock does."""

import asyncio
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

import pytest

from cacheservice.clock import ManualClock
from cacheservice.errors import ResourceExhausted
from cacheservice.node.operations import Set
from cacheservice.node.shard import writing
from cacheservice.persistence.files import DataFolder
from tests.unit.persistence.lives import life


@pytest.mark.parametrize("snapshot", ["none", "after", "around", "unlisted"])
async def test_versions_stay_above_that_of_an_expired_lock(tmp_path: Path, snapshot: str) -> None:
    clock = ManualClock()
    async with life(tmp_path, clock=clock, consistency="strict") as process, asyncio.TaskGroup() as tasks:
        if snapshot == "around":
            tasks.create_task(process.snapshot())
            for _ in range(2):
                await asyncio.sleep(0)
        clock.advance(1_000)
        writing.apply(process.node.shard, Set("lock", b"holder", ttl_ms=1_000))
        token = process.node.shard.version("lock")
        clock.advance(2_000)
        await process.flush()
        if snapshot == "after":
            await process.snapshot()
        elif snapshot == "unlisted":  # A crash between the rename and the update of the manifest.
            with (
                patch.object(DataFolder, "add_to_manifest", side_effect=OSError),
                suppress(ResourceExhausted),
            ):
                await process.snapshot()
    clock.jump_wall(-3_600_000)
    async with life(tmp_path, clock=clock, consistency="strict") as process:
        assert process.node.shard.next_version() > token
