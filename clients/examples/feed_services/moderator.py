"""Invalidates the posts that are spam."""

import asyncio
import os
from typing import Any

from cacheservice import Client, JsonCodec, TopicGap, TopicMessage

FEED_LENGTH = 10_000


async def review(cache: Client, post: dict[str, Any]) -> None:
    if "buy now" in post["text"].lower() and await cache.delete(f"post:{post['id']}"):
        print("invalidated", post["id"], flush=True)


async def review_feed(cache: Client) -> None:
    for _, post in await cache.sorted_set("feed").entries("post:", count=FEED_LENGTH):
        if post is not None:
            await review(cache, post)


async def main() -> None:
    addresses, timeout = os.environ["CACHE"].split(","), int(os.environ["TIMEOUT_SECONDS"])
    async with (
        Client(addresses, codec=JsonCodec(), timeout=timeout) as cache,
        cache.subscribe("posts") as messages,
    ):
        print("ready", flush=True)
        await review_feed(cache)  # After subscribing, so that no post falls between the two.
        async for message in messages:
            match message:
                case TopicMessage(post):
                    await review(cache, post)
                case TopicGap():
                    print("missed messages, so reviewing the whole feed", flush=True)
                    await review_feed(cache)


asyncio.run(main())
