"""Runs the stories in scenarios/, which show the rules of node/succession/quorums.py and of the merge.

A line is a method of `Story` with its arguments, and after "->" what it must return. `REWRITE=1` replaces the
results in the files by those found. A key such as `page:n1,n2` stands for one with those owners at the start,
and `{n1,n2}` for such a hash tag.
"""

import asyncio
import os
import re
from itertools import count, permutations, product
from pathlib import Path

import pytest

from cacheservice.errors import CacheServiceError
from cacheservice.node import operations as ops
from cacheservice.node.namespaces import JournalMode, NamespacePolicy, Namespaces
from cacheservice.node.tombstones.tombstones import RangeKind
from cacheservice.resp.transaction import build
from tests.simulation.restarts import snapshot_all
from tests.simulation.scenarios import call, lock_write
from tests.simulation.virtual_time import now, run
from tests.simulation.workload import transaction
from tests.simulation.world import World

SCENARIOS = sorted(Path(__file__).with_name("scenarios").glob("*.txt"))
FILLED = [f"filled:{number}" for number in range(200)]
POLICIES = {"cart": NamespacePolicy(journal=JournalMode.WRITE), "lock": NamespacePolicy(is_strict=True)}


class Story:
    def __init__(self) -> None:
        self._sides: list[list[str]] = []

    async def cluster(self, size: str, *options: str) -> None:
        """Options: disks, cart (journaled), lock (strict), pods (n1 is pod 0), min_members=N."""
        named = {name: policy for name, policy in POLICIES.items() if name in options}
        self.world = world = World(0, 0, namespaces=Namespaces(by_name=named), has_disks="disks" in options)
        world.has_fixed_seeds = "pods" not in options
        world.initial_pods = ("n1", "n2", "n3") if "pods" in options else ()
        world.min_members = next((int(each[-1]) for each in options if each.startswith("min_members")), 0)
        await self.start(*(f"n{number + 1}" for number in range(int(size))))
        await world.until_whole(30)
        await asyncio.sleep(6)
        self._ring = world.nodes["n1"].ring

    # Events.

    async def wait(self, seconds: str) -> None:
        await asyncio.sleep(float(seconds))

    async def start(self, *nodes: str) -> None:
        for node_id in nodes:
            self.world.start(node_id)
        self._cut()

    async def stop(self, *nodes: str) -> None:
        await asyncio.gather(*(self.world.drain(self.world.nodes[each]) for each in nodes))

    async def kill(self, *nodes: str) -> None:
        for node_id in nodes:
            shard = self.world.nodes[node_id].node.shard
            self.world.disks.outdate(node_id, lambda key, version: shard.version(key) == version)  # noqa: B023
            self.world.crash(node_id)

    async def vanish(self, *nodes: str) -> None:
        """The machines lose their power, so nobody learns that the processes have ended."""
        self.world.network.hung.update(self.world.nodes[each].address for each in nodes)
        await self.kill(*nodes)

    async def erase(self, *nodes: str) -> None:
        for node_id in nodes:
            self.world.disks.lose(node_id)

    async def snapshot(self) -> None:
        await snapshot_all(self.world)

    async def pause(self, seconds: str, *nodes: str) -> None:
        """Returns at once."""
        stalls = (self.world.stand_still(self.world.nodes[each], float(seconds)) for each in nodes)
        self._stalls = asyncio.gather(*stalls)

    async def partition(self, *sides: str) -> None:
        """Each side is a list such as n1,n4, and may name nodes that start later."""
        self._sides = [side.split(",") for side in sides]
        self._cut()

    async def heal(self) -> None:
        await self.partition()

    def _cut(self) -> None:
        self.world.network.cut.clear()
        nodes = self.world.nodes
        sides = [[nodes[each].address for each in side if each in nodes] for side in self._sides]
        for one, other in permutations(sides, 2):
            self.world.network.part(one, other)

    async def delay(self, seconds: str, senders: str, receivers: str) -> None:
        """Holds up the work between the nodes of two lists, but not their pings."""
        self.world.delays |= dict.fromkeys(product(senders.split(","), receivers.split(",")), float(seconds))

    async def forget(self, node_id: str, *lost: str) -> None:
        host = self.world.nodes[node_id]
        assert await host.spawn(host.node.proposer.forget(lost))

    async def forget_rivals(self, node_id: str) -> None:
        """Forgets the nodes that `status` names."""
        await self.forget(node_id, *self.world.nodes[node_id].node.ownership.configuration.rivals)

    async def short_lists(self) -> None:
        """The nodes have room to list only a few written keys."""
        for host in self.world.nodes.values():
            host.node.shard.budgets.by_resource["writes without a majority"].limit = 1_000

    # Clients. Each command begins with the node that is asked.

    async def clients(self, seconds: str, *nodes: str) -> None:
        until = now() + float(seconds)
        while now() < until:
            await asyncio.gather(asyncio.sleep(0.5), *(self.get(each, "unused") for each in nodes))

    async def writes(self, seconds: str, *nodes: str) -> str:
        """Writes 20 keys a second. Returns in how many seconds a write failed, or took over 0.3 s."""

        async def write(number: int) -> int | None:
            await asyncio.sleep(number / 20)
            began, result = now(), await self.set(nodes[number % len(nodes)], f"written:{number}", "v")
            return None if result == "ok" and now() - began < 0.3 else number // 20

        bad = await asyncio.gather(*map(write, range(int(seconds) * 20)))
        return f"{len(set(bad) - {None})} s bad"

    async def fill(self, node_id: str) -> None:
        for key in FILLED:
            assert await self.set(node_id, key, "v") == "ok"

    async def kept(self, node_id: str) -> str:
        return f"{sum([await self.get(node_id, key) == 'v' for key in FILLED]) // 2} %"

    async def get(self, node_id: str, key: str) -> str:
        return await self._execute(node_id, ops.Get(self._key(key)))

    async def set(self, node_id: str, key: str, value: str, *tags: str) -> str:
        return await self._execute(node_id, ops.Set(self._key(key), value.encode(), tags=tags))

    async def add(self, node_id: str, key: str, value: str) -> str:
        return await self._execute(node_id, ops.Set(self._key(key), value.encode(), if_absent=True))

    async def lock(self, node_id: str, key: str, kind: str = "exclusive") -> str:
        """Acquires a lock for 30 s. Any other kind is best effort."""
        lock = ops.EXCLUSIVE_LOCK if kind == "exclusive" else ops.BEST_EFFORT_LOCK
        return await self._execute(node_id, lock_write(self._key(key), 30_000, lock=lock))

    async def renew(self, node_id: str, key: str, read_from: str = "") -> str:
        version = await self._version(read_from or node_id, key)
        return await self._execute(node_id, lock_write(self._key(key), 30_000, version))

    async def unlock(self, node_id: str, key: str) -> str:
        return await self._execute(node_id, ops.Delete(self._key(key), await self._version(node_id, key)))

    async def _version(self, node_id: str, key: str) -> int:
        found = await call(self.world, node_id, ops.Get(self._key(key)))
        assert found.version, f"{key} is missing"
        return int(found.version)

    async def delete(self, node_id: str, key: str) -> str:
        return await self._execute(node_id, ops.Delete(self._key(key)))

    async def incr(self, node_id: str, key: str, delta: str = "1") -> str:
        return await self._execute(node_id, ops.Increment(self._key(key), int(delta)))

    async def touch(self, node_id: str, key: str) -> str:
        return await self._execute(node_id, ops.Touch(self._key(key), 3_600_000))

    async def redis(self, node_id: str, command: str, key: str, *arguments: str) -> str:
        return await self.multi(node_id, command, self._key(key), *arguments)

    async def multi(self, node_id: str, *words: str) -> str:
        """Runs Redis commands, which are separated by ";", as one transaction."""
        return await self._execute(node_id, transaction(*self._tagged(" ".join(words)).split(";")))

    async def rename(self, node_id: str, source: str, target: str) -> str:
        """Takes the steps of RENAME across hash tags."""
        host = self.world.nodes[node_id]
        [dump] = await host.spawn(host.serve(transaction(f"DUMP {self._key(source)}"), 2_000))
        assert isinstance(dump, ops.TransactionResult), dump
        payload = dump.response[0].partition(b"\n")[2][:-2]
        restore = build([[b"RESTORE", self._key(target).encode(), b"0", payload, b"REPLACE"]], 3, 0)
        restore.request_id = 0
        assert await self._execute(node_id, restore) == "ok"
        return await self.redis(node_id, "GETDEL", source)

    async def push(self, node_id: str, key: str, elements: str) -> str:
        return await self.redis(node_id, "RPUSH", key, *["e" * 100] * int(elements))

    async def reply(self, node_id: str, *words: str) -> str:
        """Returns the strings and numbers in the reply to a Redis command."""
        host = self.world.nodes[node_id]
        [result] = await host.spawn(host.serve(transaction(self._tagged(" ".join(words))), 2_000))
        assert isinstance(result, ops.TransactionResult), result
        lines = result.response[0].decode().split()
        return " ".join(line.lstrip(":") for line in lines if line[0] not in "*$~%_") or "nothing"

    async def invalidate(self, node_id: str, tag: str, over_seconds: str = "0") -> str:
        host = self.world.nodes[node_id]
        try:
            await host.spawn(
                host.node.invalidations.invalidate(RangeKind.TAG, tag, 3_000, int(over_seconds) * 1_000)
            )
        except CacheServiceError:
            return "refused"
        return "ok"

    async def invalidate_prefix(self, node_id: str, prefix: str) -> None:
        host = self.world.nodes[node_id]
        await host.spawn(host.node.invalidations.invalidate(RangeKind.PREFIX, prefix, 3_000, 0))

    def _tagged(self, text: str) -> str:
        return re.sub(r"\{(.*?)\}", lambda found: "{" + self._key(f"tag:{found[1]}") + "}", text)

    def _key(self, name: str) -> str:
        namespace, _, place = name.partition(":")
        owners = tuple(place.split(","))
        if not owners[0].startswith("n"):
            return name
        keys = (f"{namespace}:{number}" for number in count())
        return next(key for key in keys if self._ring.owners(key, len(owners)) == owners)

    async def _execute(self, node_id: str, operation: ops.Operation) -> str:
        host = self.world.nodes[node_id]
        if not host.is_open:
            return "starting"
        match (await host.spawn(host.serve(operation, 2_000)))[0]:
            case CacheServiceError():
                return "refused"
            case ops.GetResult(value=value):
                return bytes(value).decode() or "miss"
            case ops.IncrementResult(value=total):
                return str(total)
            case ops.SetResult(stored=False):
                return "exists"
        return "ok"

    async def sides(self) -> str:
        """The members of each term that is being served, and its quorum for default keys."""
        serving = (host.node.ownership for host in self.world.nodes.values())
        terms = {each.term: each.configuration for each in serving if each.is_serving()}
        sides = (
            ",".join(sorted(each.members))
            + (" half" if placed.is_contested else " minority" if placed.is_minority else " majority")
            for each in terms.values()
            for placed in [each.volatile]
        )
        return "; ".join(sorted(sides)) or "none"


async def tell(lines: list[str], story: Story) -> list[str]:
    """Returns the lines with the results that were found. A `cluster` line begins another story."""
    told: list[str] = []
    worlds: list[World] = []
    try:
        for line in lines:
            command, arrow, _ = line.partition("->")
            if not command.strip() or line.startswith("#"):
                told.append(line)
                continue
            name, *arguments = command.split()
            if name == "cluster" and worlds:
                worlds[-1].stop()
                await story.heal()
            result = await getattr(story, name)(*arguments)
            worlds += [story.world] * (name == "cluster")
            assert arrow or result in (None, "ok"), f"{line}: {result}"
            told.append(f"{command}-> {result}" if arrow else line)
    finally:
        for world in worlds:
            world.stop()
            print(*world.trace, sep="\n")
    assert not any(world.bugs for world in worlds)
    return told


@pytest.mark.slow
@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_a_scenario_prints_its_expected_lines(path: Path) -> None:
    lines = path.read_text().splitlines()
    told = run(tell(lines, Story()))
    if os.environ.get("REWRITE"):
        path.write_text("\n".join(told) + "\n")
    assert told == lines
