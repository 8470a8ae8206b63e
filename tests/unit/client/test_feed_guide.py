"""The example clients/examples/social_feed.py shows a page whatever happens to the cache."""

from functools import partial
from pathlib import Path
from typing import Any

import pytest

from cacheservice import Client, JsonCodec
from cacheservice.testing import LocalCluster

PAGE = [(8, "text of post:8"), (7, "text of post:7")]


@pytest.fixture
def guide() -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": "social_feed"}
    exec((Path(__file__).parents[3] / "clients/examples/social_feed.py").read_text(), names)
    return names


async def test_the_example_prints_its_pages(
    guide: dict[str, Any], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    guide["Client"] = partial(Client, timeout=20)
    async with LocalCluster() as cluster:
        monkeypatch.setenv("CACHESERVICE_TARGET", cluster.addresses[0])
        await guide["main"]()
    assert capsys.readouterr().out.splitlines() == [str(PAGE), "[9, 8, 7, 6]", "[8, 7]"]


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
