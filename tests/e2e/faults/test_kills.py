"""A real node that is killed again and again, and clients who remember what they were told.

The node has a namespace for each mode of the journal, and named after it.
"""

import asyncio
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import cycle, islice, pairwise
from math import inf
from pathlib import Path
from random import Random

import pytest

from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.testing import NodeProcess, free_port, wait_until
from tests.e2e.faults import doomed_node
from tests.e2e.faults.doomed_node import JOURNAL, SNAPSHOT, UNFINISHED
from tests.effort import SOAK

MODES = ("none", "second", "write")
WRITERS_OF_A_MODE = 3
GROUPS_OF_A_WRITER = 40
"""So many that most keys are not changed in the last second, in which a loss would go unnoticed."""
KEYS_OF_A_GROUP = 5
RESTING_KEYS_OF_A_MODE = 500
"""These are written only once, and give a snapshot many blocks."""
RESTING_BYTES = 2_000
SNAPSHOTS_KEPT = 2
STALL_SECONDS = 0.05
"""Of the time between two answers, no more counts: a node that pauses cannot write to its disk."""
NAME_SECONDS = 0.01
"""By so much the name of a snapshot may be later than its beginning, to differ from those of other files."""


@dataclass(frozen=True)
class Kill:
    """When a node is killed, and what it does until then."""

    seconds: tuple[float, float]
    """The least and the most time for which it answers writers first."""
    aim: str = ""
    """As for doomed_node.aim; without one, it is killed at once.

    Compaction is a snapshot, and then the removal of the oldest one and of the journals that are covered.
    """
    snapshot_seconds: float = 0.1
    modes: tuple[str, ...] = MODES
    """The namespaces that are written."""


KILLS = (
    Kill((0, 0.8)),
    Kill((0, 0.4), UNFINISHED),
    Kill((0, 0.4), SNAPSHOT),
    # Snapshots, and writes that wait for the disk, would put everything there well within the second.
    Kill((1.2, 1.6), snapshot_seconds=600, modes=("none", "second")),
    Kill((0, 0.4), UNFINISHED),
    Kill((0, 0.4), JOURNAL),
)


class Writer:
    """Changes keys of its own, one after the other. Times are since 1970, as in the names of snapshots."""

    def __init__(self, mode: str, number: int, random: Random) -> None:
        self.mode = mode
        self._random = random
        prefixes = [f"{mode}:{number}:{group}:" for group in range(GROUPS_OF_A_WRITER)]
        self._groups = [(prefix, [f"{prefix}{key}" for key in range(KEYS_OF_A_GROUP)]) for prefix in prefixes]
        self._count = 0
        self.told = {key: [(-inf, b"")] for _, keys in self._groups for key in keys}
        """What each key was to hold, empty for nothing, and when that was acknowledged, `inf` if never."""

    async def work(self, client: Client, answers: list[float]) -> None:
        """Adds the time of each answer to `answers`. Ends when the node does not answer any longer."""
        while True:
            keys, value, change = self._next_change(client)
            for key in keys:
                self.told[key].append((inf, value))
            try:
                await change
            except CacheServiceError:
                return
            answers.append(time.time())
            for key in keys:
                self.told[key][-1] = (answers[-1], value)

    def check(self, found: Mapping[str, bytes | None], safe_before: float) -> None:
        """No key holds a replaced value. Only a key that was changed after that time may be lost."""
        for key, told in self.told.items():
            last = max(place for place, (at, _) in enumerate(told) if at < inf)
            allowed = {value for _, value in told[last:]}
            if self.mode != "write" and told[-1][0] > safe_before:
                allowed.add(b"")
            value = found.get(key) or b""
            assert value in allowed, (key, value, safe_before, told[-9:])
            self.told[key] = [(-inf, value)]

    def _next_change(self, client: Client) -> tuple[list[str], bytes, Awaitable[object]]:
        """Returns some keys, what they are to hold, and the call for that."""
        prefix, keys = self._random.choice(self._groups)
        key = self._random.choice(keys)
        chance = self._random.random()
        if chance < 0.6:
            # Far enough apart that no increment leads from one to another.
            self._count += 1_000
            value = str(self._count).encode()
            return [key], value, client.set(key, value)
        if chance < 0.8:
            return [key], str(int(self.told[key][-1][1] or 0) + 1).encode(), client.incr(key)
        if chance < 0.97:
            return [key], b"", client.delete(key)
        return keys, b"", client.invalidate_prefix(prefix)


def numbers(folder: Path, suffix: str) -> list[int]:
    return sorted(int(file.stem) for file in folder.glob(f"[0-9]*{suffix}"))


def interrupted(folder: Path, found: Sequence[int]) -> str:
    """What the files show that the node had yet to do, named as the aim that hits it; "" for nothing.

    `found` are the snapshots with which it started. What an earlier process has left undone does not count.
    """
    snapshots = numbers(folder, SNAPSHOT)
    if numbers(folder, UNFINISHED):
        return UNFINISHED
    if snapshots == found:
        return ""
    if len(snapshots) > SNAPSHOTS_KEPT:
        return SNAPSHOT
    return JOURNAL if numbers(folder, JOURNAL)[0] < snapshots[0] else ""


def before_the_last(seconds: float, answers: Sequence[float]) -> float:
    """The time after which the node went on answering for so long; `-inf` if it has not."""
    for later, earlier in pairwise(reversed(answers)):
        seconds -= min(later - earlier, STALL_SECONDS)
        if seconds <= 0:
            return earlier
    return -inf


async def stop_writers(tasks: Sequence[asyncio.Task[None]]) -> None:
    """Lets the last responses arrive, then cancels the writes that would be retried until their timeout."""
    await asyncio.wait(tasks, timeout=0.3)
    for task in tasks:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


class KilledNode:
    """The processes of one node, and what they have promised."""

    def __init__(self, folder: Path, random: Random) -> None:
        self._folder = folder
        self._files = folder / "data" / "n1"
        self._random = random
        self._listen = f"127.0.0.1:{free_port()}"
        self._starts = 0
        self._writers = [
            Writer(mode, number, Random(random.random()))
            for mode in MODES
            for number in range(WRITERS_OF_A_MODE)
        ]
        self._resting: dict[str, bytes] = {}
        self._safe_before = dict.fromkeys(MODES, -inf)
        (folder / "node.toml").write_text("".join(f'[namespaces.{m}]\njournal = "{m}"\n' for m in MODES))

    async def live(self, kill: Kill) -> str:
        """Starts the node, checks what it has, and kills it under writes. Returns what that interrupted."""
        found = numbers(self._files, SNAPSHOT)
        node = self._start(kill.snapshot_seconds)
        answers: list[float] = []
        try:
            await asyncio.to_thread(node.wait_ready)
            async with Client(self._listen, timeout=30) as client:
                await (self._check(client) if self._resting else self._fill(client, node))
                writers = [writer for writer in self._writers if writer.mode in kill.modes]
                working = [asyncio.create_task(writer.work(client, answers)) for writer in writers]
                try:
                    await asyncio.to_thread(self._await_end, node, kill, answers)
                finally:
                    node.kill()
                    await stop_writers(working)
        finally:
            node.kill()
        assert node.process.returncode == -signal.SIGKILL, node.log.read_text()
        # The kill may have come before the write intents of the last snapshot were ended.
        self._safe_before = {
            "none": numbers(self._files, SNAPSHOT)[-2] / 1_000 - NAME_SECONDS,
            "second": before_the_last(1, answers),
            "write": time.time(),
        }
        # A snapshot has the namespaces with a journal, too.
        self._safe_before["second"] = max(self._safe_before["second"], self._safe_before["none"])
        return interrupted(self._files, found)

    def _start(self, snapshot_seconds: float) -> NodeProcess:
        self._starts += 1
        logs = self._folder / str(self._starts)
        logs.mkdir()
        (self._files / "aim").unlink(missing_ok=True)
        flags = (
            *("--config", str(self._folder / "node.toml"), "--data-dir", str(self._files.parent)),
            *("--snapshot-seconds", str(snapshot_seconds), "--snapshots-kept", str(SNAPSHOTS_KEPT)),
        )
        return NodeProcess(logs, "n1", *flags, listen=self._listen, module=doomed_node.__name__)

    async def _fill(self, client: Client, node: NodeProcess) -> None:
        keys = [f"{mode}:resting:{number}" for mode in MODES for number in range(RESTING_KEYS_OF_A_MODE)]
        self._resting = {key: self._random.randbytes(RESTING_BYTES) for key in keys}
        await client.set_many(self._resting)
        # The first may have been begun before.
        for _ in range(2):
            await asyncio.to_thread(node.snapshot)

    async def _check(self, client: Client) -> None:
        found = await client.get_many([*self._resting, *(key for each in self._writers for key in each.told)])
        assert not [key for key, value in self._resting.items() if found.get(key) != value]
        for writer in self._writers:
            writer.check(found, self._safe_before[writer.mode])

    def _await_end(self, node: NodeProcess, kill: Kill, answers: Sequence[float]) -> None:
        seconds = self._random.uniform(*kill.seconds)
        wait_until(lambda: before_the_last(seconds, answers) > -inf, "the node answers its writers")
        if kill.aim:
            # Some hit a snapshot that lacks only its name.
            doomed_node.aim(self._files, kill.aim, self._random.uniform(0, 1.2))
            node.wait()


async def kill_often(folder: Path, times: int, seed: int) -> None:
    node = KilledNode(folder, Random(seed))
    hits: Counter[str] = Counter()
    for kill in islice(cycle(KILLS), times):
        hit = await node.live(kill)
        assert kill.aim in ("", hit)
        hits[hit] += 1
    # Only to check what the last kill has left.
    await node.live(Kill((0, 0)))
    print(f"interrupted: {dict(hits)}")
    assert hits[UNFINISHED] >= times // 3
    assert hits[SNAPSHOT] + hits[JOURNAL] >= times // 3


@pytest.mark.parametrize("seed", range(4 if SOAK else 1))
async def test_a_kill_at_any_moment_loses_nothing_that_was_promised(tmp_path: Path, seed: int) -> None:
    await kill_often(tmp_path, 50 if SOAK else len(KILLS), seed)
