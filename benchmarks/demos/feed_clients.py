"""Feeds on our nodes and in Redis: sorted sets of posts by time, whose texts are entries of their own."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from cacheservice import Client

KEPT = 800
"""Number of posts that a feed keeps."""
SHOWN = 20
"""Number of posts that a reader gets."""
AT_A_TIME = 1_000


def feed_of(user: int) -> str:
    return f"feed:{user}"


class Feeds(Protocol):
    """What the application asks of either. Posts are numbers; the later one is the greater."""

    async def publish(self, texts: Mapping[int, bytes]) -> object: ...
    async def fill(self, feeds: Mapping[int, Sequence[int]]) -> object: ...
    async def read(self, user: int) -> int:
        """Reads the newest posts with their texts. Returns their number."""
        ...

    async def deliver(self, post: int, users: Sequence[int]) -> object: ...


class OurFeeds:
    def __init__(self, client: Client[bytes]) -> None:
        self._client = client

    def _feed(self, user: int) -> Any:
        return self._client.sorted_set(feed_of(user), member=int)

    async def publish(self, texts: Mapping[int, bytes]) -> None:
        await self._client.set_many({f"post:{post}": text for post, text in texts.items()})

    async def fill(self, feeds: Mapping[int, Sequence[int]]) -> None:
        await asyncio.gather(
            *(self._feed(user).add({post: post for post in posts}) for user, posts in feeds.items())
        )

    async def read(self, user: int) -> int:
        return len(await self._feed(user).entries("post:", count=SHOWN))

    async def deliver(self, post: int, users: Sequence[int]) -> None:
        for start in range(0, len(users), AT_A_TIME):
            some = users[start : start + AT_A_TIME]
            await asyncio.gather(*(self._feed(user).add({post: post}, keep_highest=KEPT) for user in some))


class FeedsInRedis:
    """`in_one_command`: whether a feed is read with its texts by SORT, which a Redis Cluster refuses."""

    def __init__(self, client: Any, *, in_one_command: bool) -> None:
        self._client = client
        self._in_one_command = in_one_command

    async def publish(self, texts: Mapping[int, bytes]) -> None:
        await self._client.mset({f"post:{post}": text for post, text in texts.items()})

    async def fill(self, feeds: Mapping[int, Sequence[int]]) -> None:
        pipe = self._client.pipeline(transaction=False)
        for user, posts in feeds.items():
            pipe.zadd(feed_of(user), {post: post for post in posts})
        await pipe.execute()

    async def read(self, user: int) -> int:
        if self._in_one_command:
            texts = await self._client.sort(
                feed_of(user), start=0, num=SHOWN, by="nosort", get="post:*", desc=True
            )
            return len(texts)
        posts = await self._client.zrevrange(feed_of(user), 0, SHOWN - 1)
        return len(await self._client.mget([b"post:" + post for post in posts]))

    async def deliver(self, post: int, users: Sequence[int]) -> None:
        for start in range(0, len(users), AT_A_TIME):
            pipe = self._client.pipeline(transaction=False)
            for user in users[start : start + AT_A_TIME]:
                pipe.zadd(feed_of(user), {post: post})
                pipe.zremrangebyrank(feed_of(user), 0, -KEPT - 1)
            await pipe.execute()
