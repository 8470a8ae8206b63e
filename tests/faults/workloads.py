"""The calls that clients make during a run. A `client` is an index into the workload's clients."""

import asyncio
import itertools
import json
import random
import zlib
from collections.abc import AsyncIterable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack
from functools import partial
from typing import Any

from cacheservice import Client, TopicGap
from cacheservice.client.loading.load import enclosing_loads
from cacheservice.errors import CacheServiceError, Overloaded, ResourceExhausted
from tests.faults.history import ABSENT, DAMAGED, History, Operation

_unique = itertools.count(1)


def encode(number: int) -> bytes:
    """Returns a value that compresses well, and shows any damage."""
    product = {
        "id": number,
        "check": zlib.crc32(b"%d" % number),
        "url": f"https://shop.example.com/products/{number}",
        "text": "a rather ordinary product, in stock, that is delivered within three working days",
        "labels": ["kitchen", "garden", "seasonal offer", "free shipping"],
    }
    return json.dumps(product).encode()


def decode(value: bytes | None) -> int:
    """Returns the number that was encoded, ABSENT or DAMAGED."""
    if value is None:
        return ABSENT
    try:
        number = int(json.loads(value)["id"])
    except ValueError, KeyError, TypeError:
        return DAMAGED
    return number if value == encode(number) else DAMAGED


def numbered(prefix: str, count: int) -> list[str]:
    return [f"{prefix}:{number}" for number in range(count)]


class Workload:
    """Concurrent callers, each of which takes a `step` about every `interval_seconds`."""

    name: str
    keys: Sequence[str] = ()
    callers = 3
    interval_seconds = 0.1

    def __init__(self, history: History, clients: Sequence[Client[bytes]]) -> None:
        self.history = history
        self.clients = clients

    async def prepare(self, stack: AsyncExitStack) -> None:
        """Runs before the first fault. The stack is closed at the end of the run."""

    async def step(self, caller: int, /) -> None:
        raise NotImplementedError

    async def finish(self, key: str) -> bool:
        """Makes the last call for a key, after all faults and steps. Returns whether it succeeded."""
        return True

    def record(
        self, action: str, key: str, client: int = 0, value: int = ABSENT
    ) -> AbstractContextManager[Operation]:
        return self.history.record(self.name, action, key, client, value)


class Registers(Workload):
    """Set, delete and get, of a few busy and many quiet keys."""

    name = "register"
    keys: Sequence[str] = numbered("reg:busy", 4) * 15 + numbered("reg", 60)
    interval_seconds = 0.05

    async def prepare(self, stack: AsyncExitStack) -> None:
        await asyncio.gather(*(self.write(0, key) for key in set(self.keys)))

    async def step(self, client: int) -> None:
        [call] = random.choices([self.write, self.delete, self.read], [3, 1, 6])
        await call(client, random.choice(self.keys))

    async def finish(self, key: str) -> bool:
        return await self.read(0, key)

    def set_options(self, key: str) -> dict[str, Any]:
        return {}

    async def write(self, client: int, key: str) -> bool:
        options = self.set_options(key)
        with self.record("set", key, client, next(_unique)) as op:
            op.ttl = options.get("ttl") or 0
            await self.clients[client].set(key, encode(op.value), **options)
        return op.ok

    async def delete(self, client: int, key: str) -> bool:
        with self.record("delete", key, client) as op:
            await self.clients[client].delete(key)
        return op.ok

    async def read(self, client: int, key: str) -> bool:
        with self.record("get", key, client) as op:
            op.value = decode(await self.clients[client].get(key))
        return op.ok


class Expiry(Registers):
    """Lasting values are replaced by short-lived ones."""

    name = "ttl"
    keys = numbered("ttl", 90)
    interval_seconds = 0.08

    def set_options(self, key: str) -> dict[str, Any]:
        return {"ttl": random.choice((None, 1, 3))}

    async def step(self, client: int) -> None:
        [call] = random.choices([self.write, self.read], [1, 3])
        await call(client, random.choice(self.keys))


class Tags(Registers):
    """Groups of values are invalidated by their prefix, which is also their tag."""

    name = "tags"
    keys = tuple(key for group in numbered("tag", 8) for key in numbered(group, 5))
    interval_seconds = 0.1

    def set_options(self, key: str) -> dict[str, Any]:
        return {"tags": [key[:-1]]}

    async def step(self, client: int) -> None:
        [call] = random.choices([self.write, self.invalidate, self.read], [25, 4, 71])
        await call(client, random.choice(self.keys))

    async def invalidate(self, client: int, key: str) -> bool:
        cache = self.clients[client]
        with self.record("invalidate", key[:-1], client) as op:
            await (cache.invalidate_tag(op.key) if random.random() < 0.5 else cache.invalidate_prefix(op.key))
        return op.ok


class NearReads(Registers):
    """The first client writes, and the last one reads through its near cache."""

    name = "near"
    keys = numbered("near", 20)
    callers = 7
    interval_seconds = 0.2

    async def step(self, caller: int) -> None:
        key = random.choice(self.keys)
        await (self.read(len(self.clients) - 1, key) if caller else self.write(0, key))


class Counters(Workload):
    name = "counter"
    keys = numbered("count", 6)
    interval_seconds = 0.08

    async def step(self, client: int) -> None:
        with self.record("incr", random.choice(self.keys), client) as op:
            op.value = await self.clients[client].incr(op.key)

    async def finish(self, key: str) -> bool:
        with self.record("final", key) as op:
            op.value = int(await self.clients[0].get(key) or 0)
        return op.ok


class Queues(Workload):
    """Unique elements are pushed to lists, and popped."""

    name = "queue"
    keys = numbered("queue", 6)
    interval_seconds = 0.06

    async def step(self, client: int) -> None:
        key = random.choice(self.keys)
        queue = self.clients[client].list(key)
        if random.random() < 0.55:
            with self.record("add", key, client, next(_unique)) as op:
                await queue.push(b"%d" % op.value)
        else:
            with self.record("pop", key, client) as op:
                op.elements = list(map(int, (await queue.pop(at_front=True)).elements))

    async def finish(self, key: str) -> bool:
        with self.record("final", key) as op:
            op.elements = list(map(int, await self.clients[0].list(key).range()))
        return op.ok


class SortedSets(Workload):
    """Sorted sets that only grow."""

    name = "sorted_set"
    keys = numbered("board", 6)

    async def step(self, client: int) -> None:
        with self.record("add", random.choice(self.keys), client, next(_unique)) as op:
            await self.clients[client].sorted_set(op.key, member=int).add({op.value: op.value})

    async def finish(self, key: str) -> bool:
        with self.record("final", key) as op:
            members = await self.clients[0].sorted_set(key, member=int).range(count=10_000)
            op.elements = [member for member, _ in members]
        return op.ok


class Locks(Workload):
    """Each client tries to be the first to write each key, 0.3 seconds after the previous client."""

    name = "if_absent"

    async def step(self, client: int) -> None:
        key = f"lock:{int((self.history.now() - 0.3 * client) * 8)}"
        with self.record("claim", key, client) as op:
            op.value = int((await self.clients[client].set(key, b"%d" % client, if_absent=True)).stored)


class Swaps(Workload):
    """Compare-and-swap. A claim is recorded under KEY@VERSION."""

    name = "if_version"
    keys = numbered("swap", 6)
    interval_seconds = 0.15

    async def step(self, client: int) -> None:
        cache, key = self.clients[client], random.choice(self.keys)
        with self.record("get", key, client) as read:
            read.value = (await cache.lookup(key)).version
        if read.value:
            with self.record("claim", f"{key}@{read.value}", client) as op:
                op.value = int((await cache.set(key, b"1", if_version=read.value)).stored)
        elif read.ok:
            with self.record("set", key, client):
                await cache.set(key, b"0", if_absent=True)


class Loading(Workload):
    """Cache-aside before a database whose rows count their changes. Every third change removes the row."""

    name = "loading"
    keys = numbered("row", 30)
    callers = 7

    async def prepare(self, stack: AsyncExitStack) -> None:
        self._rows = dict.fromkeys(self.keys, 1)

    async def step(self, caller: int) -> None:
        key = random.choice(self.keys)
        if caller:
            await self._read(caller % 3, key)
        elif random.random() < 1 / 3:
            self._rows[key] += 1
            with self.record("delete", key, value=self._rows[key]):
                await self.clients[0].delete(key)

    async def finish(self, key: str) -> bool:
        return await self._read(0, key)

    async def _read(self, client: int, key: str) -> bool:
        with self.record("get", key, client) as op:
            op.value = decode(
                await self.clients[client].get_or_load(key, partial(self._query, client), ttl=600)
            )
        return op.ok

    async def _query(self, client: int, key: str) -> bytes | None:
        # A client that reaches no node loads without a lease, and the public API does not tell the loader.
        action = "query" if enclosing_loads()[-1].token else "unleased query"
        with self.record(action, key, client, self._rows[key]) as op:
            await asyncio.sleep(random.uniform(0.02, 0.25))
        return encode(op.value) if op.value % 3 else None


class Topics(Workload):
    """Each topic has one publisher and three subscribers."""

    name = "topic"
    keys = numbered("news", 3)
    interval_seconds = 0.15

    async def prepare(self, stack: AsyncExitStack) -> None:
        for client, key in itertools.product(range(3), self.keys):
            messages = await stack.enter_async_context(self.clients[client].subscribe(key))
            self.history.note(self.name, "subscribed", key, client)
            stack.callback(asyncio.create_task(self._listen(client, key, messages)).cancel)

    async def step(self, caller: int) -> None:
        await self._publish(self.keys[caller])

    async def finish(self, key: str) -> bool:
        is_published = await self._publish(key)
        await asyncio.sleep(3)  # Time for delivery.
        return is_published

    async def _publish(self, key: str) -> bool:
        with self.record("publish", key, value=next(_unique)) as op:
            await self.clients[0].publish(key, b"%d" % op.value)
        return op.ok

    async def _listen(self, client: int, key: str, messages: AsyncIterable[Any]) -> None:
        try:
            async for message in messages:
                if isinstance(message, TopicGap):
                    self.history.note(self.name, "gap", key, client)
                else:
                    self.history.note(self.name, "received", key, client, int(message.value))
        except CacheServiceError as error:
            self.history.note(self.name, "ended", key, client).error = repr(error)


class Probes(Workload):
    """Measures the time without service. Each key has its own writer, so that no key delays another."""

    name = "probe"
    keys = numbered("probe", 12)
    callers = len(keys)
    interval_seconds = 0.25

    async def step(self, caller: int) -> None:
        await self.finish(self.keys[caller])

    async def finish(self, key: str) -> bool:
        with self.record("probe", key, random.randrange(3)) as op:
            try:
                await self.clients[op.client].set(key, b"1")
            except Overloaded:
                raise
            except ResourceExhausted:
                pass  # A full strict namespace refuses writes, as promised.
        return op.ok


class Filler(Workload):
    """Keeps the memory of the nodes full."""

    name = "filler"
    callers = 1

    async def step(self, client: int) -> None:
        values = {f"fill:{next(_unique)}": random.randbytes(20_000) for _ in range(10)}
        with self.record("fill", "", client):
            await self.clients[client].set_many(values)


BLOCKING_WORKLOADS: list[type[Workload]] = [Registers, Expiry, Counters, Queues, SortedSets, Locks]
"""The workloads whose client 1 is a SyncClient."""
STUB_WORKLOADS: list[type[Workload]] = [Registers, Expiry, Counters, Locks]
"""The workloads that also have a client 3, which calls through generated stubs."""
REDIS_WORKLOADS: list[type[Workload]] = [*BLOCKING_WORKLOADS, Probes]
WORKLOADS: list[type[Workload]] = [*REDIS_WORKLOADS, Tags, NearReads, Swaps, Loading, Topics]
