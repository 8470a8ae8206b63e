"""The program of docs/guides/social-feed.md shows a page whatever happens to the cache."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from cacheservice import Client, JsonCodec
from cacheservice.testing import LocalCluster
from tests.documents import blocks_of

PAGE = [(8, "text of post:8"), (7, "text of post:7")]


@pytest.fixture
def guide() -> dict[str, Any]:
    program = blocks_of(Path(__file__).parents[3] / "docs/guides/social-feed.md")[0].code
    names: dict[str, Any] = {}
    exec(program.replace("asyncio.run(main())", ""), names)
    return names


async def test_a_post_during_the_load_does_not_empty_the_page(guide: dict[str, Any]) -> None:
    posts = {7: 7, 8: 8}

    async def load_feed(_: str) -> dict[int, int]:
        found = posts.copy()
        if 9 not in posts:
            posts[9] = 9
            await guide["publish"](cache, 9, "Hello", [1])
        return found

    guide["load_feed"] = load_feed
    async with LocalCluster() as cluster, Client(cluster.addresses, codec=JsonCodec(), timeout=20) as cache:
        assert await guide["read"](cache, 1, []) == PAGE
        assert await guide["read"](cache, 1, []) == [(9, "Hello"), *PAGE]


async def test_without_the_cache_the_page_comes_from_the_database(guide: dict[str, Any]) -> None:
    async with Client("127.0.0.1:1", codec=JsonCodec(), timeout=0.05) as cache:
        assert await guide["read"](cache, 1, [17]) == [*PAGE, (6, "from a celebrity")]
