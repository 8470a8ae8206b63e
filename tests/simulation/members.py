"""Clients that add numbers to collections. One that two nodes were said to have is to be there, and once."""

import asyncio
from random import Random
from typing import Any

from cacheservice.driver.v1 import driver_pb2
from cacheservice.node.collections.stored import StoredCollection
from cacheservice.node.operations import (
    CollectionRead,
    CollectionWritten,
    Delete,
    DeleteResult,
    ReadCollection,
)
from cacheservice.server.codecs import collections as codec
from cacheservice.store import Packed, value_size
from cacheservice.v1 import collections_pb2 as pb
from tests.simulation.history import Violation
from tests.simulation.model import ModelClient
from tests.simulation.world import SimNode, World

KEPT = 20
"""Number of elements that a list or a sorted set keeps."""
CERTAIN = 10
"""Of so many last additions, those confirmed must be among them. Others may have been made late."""
ATTEMPTS = 3
READS = {
    "list": driver_pb2.ListRangeRequest,
    "sorted_set": driver_pb2.SortedSetRangeRequest,
    "hash": driver_pb2.HashGetRequest,
    "set": driver_pb2.SetMembersRequest,
}
KINDS = tuple(READS)


def addition(kind: str, key: str, number: int) -> Any:
    """Sorted sets and hashes get increments, because these show if they are made twice."""
    name = str(number)
    terms = pb.CollectionOptions(idempotency_key=name.encode())
    if kind == "list":
        return pb.ListPushRequest(key=key, elements=[name.encode()], keep_newest=KEPT, options=terms)
    if kind == "sorted_set":
        return pb.SortedSetIncrementRequest(
            key=key, member=name, delta=number, keep_highest=KEPT, options=terms
        )
    if kind == "hash":
        return pb.HashIncrementRequest(key=key, name=name, delta=1, options=terms)
    return pb.SetAddRequest(key=key, members=[name], options=terms)


def numbers_in(kind: str, response: Any) -> list[int]:
    """Returns each number as often as it was added."""
    if kind == "sorted_set":
        scores = zip(map(int, response.members), response.scores, strict=True)
        return [number for number, score in scores for _ in range(int(score) // number)]
    if kind == "hash":
        return [int(field.name) for field in response.fields for _ in range(int(field.value))]
    return list(map(int, response.elements if kind == "list" else response.members))


class CollectionClient(ModelClient):
    """Works on collections of its own, one operation after the other. It repeats unconfirmed additions."""

    def __init__(self, world: World, number: int, keys: int, random: Random, *, is_strict: bool) -> None:
        super().__init__(world, f"l{number}", keys, random, is_strict=is_strict)
        self._kinds = {key: KINDS[place % len(KINDS)] for place, key in enumerate(self._keys, number * keys)}
        """By turns, from one client to the next."""
        self.confirmed: dict[str, set[int]] = {key: set() for key in self._keys}
        """Elements that two nodes have held since the collection was last removed."""
        self.added: dict[str, list[int]] = {key: [] for key in self._keys}
        """All that were to be added, in their order."""

    async def work(self, pause_seconds: float) -> None:
        while not self.is_told_to_stop:
            await asyncio.sleep(self._random.uniform(0, 2 * pause_seconds))
            key = self._random.choice(self._keys)
            chance = self._random.random()
            if chance < 0.03:
                await self._remove(key)
            elif chance < 0.6:
                await self._add(key)
            elif node := self._some_node():
                await self.look(node, key)

    async def look(self, node: SimNode, key: str) -> None:
        """Violation if the node finds a collection that cannot be."""
        answer = await self._execute(node, self.reading(key))
        if isinstance(answer, CollectionRead):
            self.check(key, answer.response, node.node_id)

    def reading(self, key: str) -> ReadCollection:
        operation = codec.decode(READS[self._kinds[key]](key=key))
        assert isinstance(operation, ReadCollection)
        return operation

    def check(self, key: str, response: Any, where: str) -> None:
        elements = numbers_in(self._kinds[key], response)
        if len(set(elements)) != len(elements) or not set(elements) <= set(self.added[key]):
            raise Violation(f"{key} at {where} has elements twice, or others than were added: {elements}")
        if not self._is_certain():
            self.confirmed[key].clear()
        missing = self.confirmed[key] & set(self.added[key][-CERTAIN:]) - set(elements)
        if missing:
            raise Violation(f"{key} at {where} lacks {sorted(missing)}: {elements}")

    def _is_certain(self) -> bool:
        return self._is_strict and not (self._world.may_miss or self._world.may_be_old)

    async def _add(self, key: str) -> None:
        self._count += 1
        element = self._count
        self.added[key].append(element)
        request = addition(self._kinds[key], key, element)
        for _ in range(ATTEMPTS):
            node = self._some_node()
            if node is None:
                continue
            answer = await self._execute(node, codec.decode(request))
            if not self._is_certain():
                # This may have begun a new collection, while those who have the old one are away.
                self.confirmed[key].clear()
            elif isinstance(answer, CollectionWritten) and answer.replicas >= 2:
                self.confirmed[key].add(element)
            if isinstance(answer, CollectionWritten):
                return

    async def _remove(self, key: str) -> None:
        node = self._some_node()
        if node is not None:
            self.confirmed[key].clear()
            answer = await self._execute(node, Delete(key))
            assert answer is None or isinstance(answer, DeleteResult | Exception)


def check_collections(world: World, clients: list[CollectionClient]) -> None:
    """After quiet: the owners hold the same, and nobody else holds any."""
    some = next(iter(world.nodes.values()))
    for client in clients:
        for key in client.confirmed:
            owners = some.ring.owners(key, some.ring.replication_factor)
            held: dict[str, bytes | None] = {}
            for name, node in world.nodes.items():
                packed = node.node.shard.store.peek(key, node.clock.now_ms())
                if packed is not None or name in owners:
                    held[name] = packed and packed[len(packed) - value_size(Packed(packed)) :]
            if set(held) != set(owners) or len(set(held.values())) != 1:
                raise Violation(f"{key} belongs to {owners}, and is held as {held}")
            value = held[owners[0]] or b""
            response, _ = client.reading(key).read([StoredCollection(value, 0, 0, 0, Random(0))])
            client.check(key, response, "the end")
