"""A process that may not live to repeat a failed deletion gets the error."""

import asyncio
from collections.abc import Callable, Iterator

import httpx
import pytest
from fastapi import FastAPI

from cacheservice.contrib import lifetime
from cacheservice.contrib.fastapi import ResponseCache
from cacheservice.contrib.shared import client as shared_client
from cacheservice.errors import CacheServiceError
from tests.unit.contrib.conftest import NOBODY, close_adapters, open_circuit
from tests.unit.contrib.django_cache import cache_at
from tests.unit.contrib.dogpile_region import region_at

DOWN = {"timeout": 0.01}
DELETIONS: dict[str, Callable[[], object]] = {
    "delete": lambda: cache_at(NOBODY, **DOWN).delete("a"),
    "adelete": lambda: asyncio.run(cache_at(NOBODY, **DOWN).adelete("a")),
    "expire": lambda: cache_at(NOBODY, **DOWN).set("a", 1, 0),
    "delete_many": lambda: cache_at(NOBODY, **DOWN).delete_many("ab"),
    "delete_pattern": lambda: cache_at(NOBODY, **DOWN).delete_pattern("a*"),
    "clear": lambda: cache_at(NOBODY, **DOWN).clear(),
    "dogpile": lambda: region_at(NOBODY, **DOWN).delete("a"),
    "fastapi": lambda: asyncio.run(ResponseCache(NOBODY, **DOWN).invalidate("/a")),
}


@pytest.fixture(autouse=True)
def _as_a_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Replaces the fixture of that name. Servers in the threads of other tests do not count either."""
    monkeypatch.setattr(shared_client, "_clients", {})
    monkeypatch.setattr(lifetime, "_RUNNING", ("starlette.",))
    monkeypatch.setattr(lifetime, "_accepts_connections", lambda: False)
    yield
    close_adapters()


@pytest.mark.parametrize("name", DELETIONS)
def test_a_script_gets_the_error_of_a_deletion(name: str) -> None:
    with pytest.raises(CacheServiceError):
        DELETIONS[name]()


def test_a_script_goes_on_after_other_failures() -> None:
    cache = cache_at(NOBODY, **DOWN)
    cache.set("a", 1)
    assert cache.get_or_set("b", lambda: 2) == 2


def test_a_script_tries_its_deletion_although_earlier_calls_have_failed(node: str) -> None:
    cache = cache_at(node, "script")
    cache.set("a", 1)
    with open_circuit(cache):
        assert cache.delete("a")


@pytest.mark.parametrize("name", ["delete", "clear", "dogpile"])
async def test_a_server_queues_its_deletion(name: str) -> None:
    app = FastAPI()

    @app.delete("/")
    async def route() -> int:
        DELETIONS[name]()
        return sum(len(each.failed_writes) for each in shared_client._clients.values())

    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as browser:
        assert (await browser.delete("/")).json() == 1
