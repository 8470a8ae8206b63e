"""A social feed: each user's feed is a sorted set of post ids, and each post is cached once.

Run it against the cluster of `make run`, or name another in CACHESERVICE_TARGET.

- A post goes to the feeds of all followers, because feeds are read far more often than written.
- A feed that is not cached must not begin with the new post, or its reader would never see the older ones.
  That is what `if_present` is for: the next reader loads the whole feed.
- The page is what `get_or_load` returns. The feed is not cached if a friend has posted during its load.
- Delivering a post to a million feeds takes minutes, so the readers of such authors merge `latest:AUTHOR`
  instead. Everybody reads these few keys, which suits a near cache.
- While the cache is down, `read` uses the database, and `publish` raises. Call it again later, or cached
  feeds will lack the post.
"""

import asyncio
import os

from cacheservice import Client, JsonCodec

DAY = 86_400


async def load_feed(_key: str) -> dict[int, float]:
    return {7: 7, 8: 8}  # from your database: the newest 800 posts for this user, and when they were written


async def load_posts(keys: list[str]) -> dict[str, str]:
    return {key: f"text of {key}" for key in keys}  # one query for all of them


async def load_latest(keys: list[str]) -> dict[str, list]:
    return {key: [[6, "from a celebrity"]] for key in keys}  # and this one, too


async def publish(cache: Client, post: int, text: str, followers: list[int]) -> None:
    await cache.set(f"post:{post}", text, ttl=DAY)
    feeds = [cache.sorted_set(f"feed:{user}", member=int) for user in followers]
    await asyncio.gather(*(feed.add({post: post}, keep_highest=800, if_present=True) for feed in feeds))


async def read(cache: Client, user: int, celebrities: list[int]) -> list[tuple[int, str]]:
    feed = cache.sorted_set(f"feed:{user}", member=int)
    keys = [f"latest:{author}" for author in celebrities]
    newest, latest = await asyncio.gather(
        feed.get_or_load(load_feed, count=20, highest_first=True, ttl=7 * DAY),
        cache.get_or_load_many(keys, load_latest, ttl=10, stale=60),
    )
    posts = {f"post:{post}": post for post, _ in newest}
    texts = await cache.get_or_load_many(list(posts), load_posts, ttl=DAY)
    found = [(posts[key], text) for key, text in texts.items()]
    found += [(post, text) for some in latest.values() for post, text in some]
    return sorted(found, reverse=True)[:20]


async def main() -> None:
    target = os.environ.get("CACHESERVICE_TARGET", "localhost:7700")
    async with Client(target, codec=JsonCodec()) as cache:
        print(await read(cache, 1, []))  # [(8, 'text of post:8'), (7, 'text of post:7')]
        await publish(cache, 9, "Hello", followers=[1, 2])
        print([post for post, _ in await read(cache, 1, celebrities=[17])])  # [9, 8, 7, 6]
        # User 2 had no feed in the cache, so it comes from the database.
        print([post for post, _ in await read(cache, 2, celebrities=[])])  # [8, 7]


if __name__ == "__main__":
    asyncio.run(main())
