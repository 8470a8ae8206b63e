"""A node that hands over, in virtual time, to others that only take what they are given."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import wraps
from random import Random

import pytest

from cacheservice.membership import Member, Phase, State
from cacheservice.node.cluster.ownership import Warmup
from cacheservice.node.cluster.peers import ClusterView, ViewBuilder
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.operations import Change, Set
from cacheservice.node.rebalancing.handoff import Handoff
from cacheservice.node.rebalancing.plan import MAX_BATCH_KEYS
from cacheservice.node.rebalancing.transfer import Transfer
from cacheservice.node.shard.namespaces import Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Packed, Store, unpack
from tests.simulation.virtual_time import LoopClock, run
from tests.unit.node.no_transport import NoTransport

FAST = 1 << 40
KEYS = [f"k{number}" for number in range(1_000)]


def in_virtual_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @wraps(test)
    def running(*arguments: object, **named: object) -> None:
        async def work() -> None:
            await test(*arguments, **named)

        run(work())

    return running


async def knows_fences(_: str) -> bool:
    """There are none."""
    return True


class Clock(LoopClock):
    """Virtual time, which can be set forward."""

    ahead_ms = 0

    def now_ms(self) -> int:
        return super().now_ms() + self.ahead_ms

    def advance(self, ms: int) -> None:
        self.ahead_ms += ms


class Others(NoTransport):
    """The other nodes' shards, and what was asked of them."""

    def __init__(self, clock: Clock) -> None:
        self.shards: dict[str, Shard] = {}
        self.down: set[str] = set()
        self.asked: list[tuple[str, str]] = []
        """Node and key of each version that was asked for."""
        self.given: list[tuple[str, list[str], bool]] = []
        """Node, keys and if_room of each call of hand_over."""
        self.words: list[tuple[str, int, int]] = []
        """Node, ring and absences of each word that everything has been handed over."""
        self.on_asked: Callable[[], None] = lambda: None
        self.on_given: Callable[[], None] = lambda: None
        self.on_word: Callable[[], None] = lambda: None
        self._clock = clock

    def __getitem__(self, node_id: str) -> Shard:
        if node_id not in self.shards:
            self.shards[node_id] = new_shard(node_id, self._clock)
        return self.shards[node_id]

    async def held(self, node_id: str, keys: Sequence[str], *, are_used: bool, timeout_ms: int) -> list[int]:
        await self._travel(node_id)
        self.asked += [(node_id, key) for key in keys]
        self.on_asked()
        return [self[node_id].version(key) for key in keys]

    async def hand_over(
        self,
        node_id: str,
        changes: Sequence[Change],
        *,
        if_room: bool,
        may_be_old: bool,
        sender_entries: int,
        timeout_ms: int,
    ) -> list[int]:
        await self._travel(node_id)
        assert len(changes) <= MAX_BATCH_KEYS
        self.given.append((node_id, [change.key for change in changes], if_room))
        versions = [self[node_id].accept_handoff(change, if_room=if_room) for change in changes]
        self.on_given()
        return versions

    async def fetch(
        self, node_id: str, keys: Sequence[str], versions: Sequence[int], *, timeout_ms: int
    ) -> list[Change]:
        await self._travel(node_id)
        changes = [self[node_id].change(key) for key in keys]
        return [change for change in changes if change is not None]

    async def handed_over(self, node_id: str, ring_epoch: int, absences: int, *, timeout_ms: int) -> None:
        await self._travel(node_id)
        self.words.append((node_id, ring_epoch, absences))
        self.on_word()

    async def _travel(self, node_id: str) -> None:
        await asyncio.sleep(0.001)
        if node_id in self.down:
            raise PeerUnreachable(node_id, "down", maybe_executed=False)

    def given_keys(self, node_id: str | None = None, *, if_room: bool | None = None) -> list[str]:
        return [
            key
            for name, keys, was_if_room in self.given
            for key in keys
            if node_id in (None, name) and if_room in (None, was_if_room)
        ]


def new_shard(node_id: str, clock: Clock, max_bytes: int = 1 << 30) -> Shard:
    store = Store(max_bytes)
    return Shard(node_id, store, clock, Namespaces(), Random(1))


class Giver:
    """n1, which holds entries, and hands them over."""

    def __init__(self, count: int = 1, bytes_per_second: int = FAST, holding: Iterable[str] = ()) -> None:
        self.clock = Clock()
        self.others = Others(self.clock)
        self.shard = new_shard("n1", self.clock)
        self._builder = ViewBuilder(16, count)
        self.view = self._seen(["n1"])
        self._count = count
        self.warmup = Warmup("n1", self.view)
        transfer = Transfer(self.shard, self.others, self.clock, bytes_per_second, self.warmup.had_latest)
        self.handoff = Handoff("n1", self.shard, self.others, self.warmup, transfer, knows_fences)
        self.fill(holding)
        self.handoff.view_changed(self.view)
        self._running = asyncio.create_task(self.handoff.run())

    def see(
        self,
        serving: Iterable[str],
        warming: Iterable[str] = (),
        leaving: Iterable[str] = (),
        *,
        again: Collection[str] = (),
        suspects: Collection[str] = (),
    ) -> ClusterView:
        """Changes the view; those who came `again` have been away."""
        self.view = self._seen(serving, warming, leaving, again, suspects)
        self.warmup.view_changed(self.view)
        self.handoff.view_changed(self.view)
        return self.view

    def settle(self) -> None:
        """All others have handed over what they held for this node."""
        for other in self.view.others("n1"):
            self.warmup.handed_over(other, self.view.ring.epoch, self.view.absences.get("n1", 0))
        self.handoff.has_settled()

    async def complete(self, seconds: float = 60) -> None:
        async with asyncio.timeout(seconds):
            await self.handoff.completed()

    def fill(self, keys: Iterable[str] = KEYS, value: bytes = b"v") -> None:
        for key in keys:
            self.shard.apply(Set(key, value))

    def write(self, node_id: str, key: str, value: bytes) -> None:
        """Has another node hold a write that is later than all before."""
        self.clock.advance(1)
        _, change = self.others[node_id].apply(Set(key, value))
        assert change is not None

    def copy(self, node_id: str, keys: Iterable[str]) -> None:
        for key in keys:
            change = self.shard.change(key)
            assert change is not None
            self.others[node_id].merge(change)

    def owned(self, node_id: str, keys: Iterable[str] = KEYS) -> list[str]:
        return [key for key in keys if node_id in self.view.ring.owners(key, self._count)]

    def _seen(
        self,
        serving: Iterable[str],
        warming: Iterable[str] = (),
        leaving: Iterable[str] = (),
        again: Collection[str] = (),
        suspects: Collection[str] = (),
    ) -> ClusterView:
        phases = dict.fromkeys(serving, Phase.SERVING)
        phases |= dict.fromkeys(warming, Phase.WARMING) | dict.fromkeys(leaving, Phase.LEAVING)
        states = dict.fromkeys(suspects, State.SUSPECT)
        return self._builder.view_of(
            [
                Member(name, name, states.get(name, State.ALIVE), phase, absences=int(name in again))
                for name, phase in phases.items()
            ]
        )


def keys_of(shard: Shard) -> list[str]:
    return sorted(shard.store)


def value_of(shard: Shard, key: str) -> bytes | None:
    packed = shard.store.peek(key, 0)
    return unpack(Packed(packed)).value if packed else None


@pytest.fixture(name="_small_segments")
def _small_segments_fixture(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.store.store.MAX_ENTRIES", 32)
    monkeypatch.setattr("cacheservice.node.rebalancing.handoff.KEYS_PER_ROUND", 32)
