"""A workload with collections, waiting pops, topics and deletions, which checks all results."""

import asyncio
from contextlib import suppress
from itertools import count
from typing import Any

from clients.conformance.adapter import WAIT_SECONDS, Adapter, Call, CallError, polling

SPREAD = 8
"""Number of keys of each kind, so that any node is the primary of some."""


class Shop:
    """The calls of one client, all for a tenant with the name of its language."""

    def __init__(self, client: Adapter) -> None:
        self._client = client
        self._names = count()
        self._pops: list[Call] = []
        self._subscriptions: list[Call] = []
        self._published: list[list[int]] = [[] for _ in range(SPREAD)]
        """For each topic, the messages whose publication was acknowledged."""

    def _call(self, op: str, **arguments: Any) -> Call:
        return self._client(op, tenant=self._client.language, **arguments)

    def _topic(self, index: int) -> str:
        return f"news:{self._client}:{index}"

    async def open(self) -> None:
        """Begins the waits that must outlast a node."""
        for index in range(SPREAD):
            self._pops.append(self._call("list.pop", key=f"jobs:{index}", timeout_ms=WAIT_SECONDS * 1_000))
            self._subscriptions.append(self._call("subscribe", topic=self._topic(index)))
        await asyncio.gather(*self._subscriptions)
        await asyncio.gather(*(self._publish(index, 0) for index in range(SPREAD)))
        await self._call("set_many", values={f"post:{index}": index for index in range(SPREAD)})

    async def work_through(self, fault: asyncio.Future[None]) -> None:
        """Makes calls until the fault has happened, and then each call once more."""

        async def work(index: int) -> None:
            is_last = False
            while not is_last:
                is_last = fault.done()
                await asyncio.gather(self._change_collections(index), self._claim_tokens())
            # Not earlier: after a message that is lost in flight, writes wait for half of the timeout.
            await self._publish(index, 1)

        await asyncio.gather(*map(work, range(SPREAD)))

    async def close(self) -> None:
        posts = {f"post:{index}": index for index in range(SPREAD)}
        assert await self._call("get_or_load_many", keys=list(posts)) == posts
        assert {entry["key"] for entry in await self._call("scan", prefix="post:")} == posts.keys()
        for index, pop in enumerate(self._pops):
            await self._call("list.push", key=f"jobs:{index}", elements=[index])
            assert (await pop)["elements"] == [index]
        await asyncio.gather(*map(self._check_topic, range(SPREAD)))

    async def _change_collections(self, index: int) -> None:
        key = f"shop:{next(self._names)}"
        try:
            assert (await self._call("hash.incr", key=f"{key}:h", name="a", delta="1"))["value"] == "1"
            assert (await self._call("list.push", key=f"{key}:l", elements=[1, 2]))["size"] == 2
            assert (await self._call("list.pop", key=f"{key}:l"))["elements"] == [2]
            assert (await self._call("unsorted_set.add", key=f"{key}:s", members=["a"]))["added"] == 1
            assert (await self._call("sorted_set.incr", key=f"{key}:z", member=str(index), delta=1))[
                "value"
            ] == 1
        except CallError as error:
            # Allowed if the key has moved before the retry, which takes a stalled machine.
            if not str(error).startswith("OUTCOME_UNKNOWN"):
                raise
            return
        assert await self._call("hash.all", key=f"{key}:h") == {"a": 1}
        assert await self._call("list.range", key=f"{key}:l") == [1]
        assert await self._call("unsorted_set.members", key=f"{key}:s") == ["a"]
        feed = {"prefix": "post:", "first": 0, "count": 5, "highest_first": True}
        assert await self._call("sorted_set.entries", key=f"{key}:z", **feed) == [[str(index), index]]

    async def _claim_tokens(self) -> None:
        """A deletion that is retried must still report the entries that it has removed."""
        tokens = [f"token:{next(self._names)}" for _ in range(2 * SPREAD)]
        await self._call("set_many", values=dict.fromkeys(tokens, 1))
        claims = [self._call("delete", key=token) for token in tokens[:SPREAD]]
        claims.append(self._call("delete_many", keys=tokens[SPREAD:]))
        assert await asyncio.gather(*claims) == [True] * SPREAD + [SPREAD]

    async def _publish(self, index: int, message: int) -> None:
        try:
            await self._call("publish", topic=self._topic(index), value=message)
        except CallError as error:
            if not str(error).startswith("OUTCOME_UNKNOWN"):
                raise
        else:
            self._published[index].append(message)

    async def _check_topic(self, index: int) -> None:
        """The subscription must work again, and have a gap wherever it has missed a message."""
        first_probe = 1_000_000
        published = self._published[index]

        async def probe() -> None:
            messages = count(first_probe)
            async for _ in polling(0.2):
                await self._publish(index, next(messages))

        probing = asyncio.create_task(probe())
        try:
            last, has_gap = -1, False
            while last < first_probe:
                item = await self._call("receive", subscription=self._subscriptions[index].id)
                if "lost" in item:
                    has_gap = True
                    continue
                assert item["value"] > last
                assert has_gap or not any(last < each < item["value"] for each in published)
                last, has_gap = item["value"], False
        finally:
            probing.cancel()
            with suppress(asyncio.CancelledError):
                await probing
