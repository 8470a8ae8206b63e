"""Calls of cached functions that would share a key, although they have different results."""

from __future__ import annotations

import asyncio
import json
import pickle
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.client import Client
from cacheservice.client.cached.call_keys import CallKeys
from cacheservice.client.keys import templates as key_templates
from cacheservice.client.keys.templates import TEMPLATES
from cacheservice.errors import OriginBusy
from tests.documents import ROOT
from tests.unit.client.conftest import Connect, Start

RIVALS = json.loads(Path(ROOT, "clients/conformance/vectors/keys.json").read_text())["rivals"]


def registered(template: str) -> CallKeys:
    def function(x: str, y: str = "") -> None: ...

    (keys := CallKeys(function, template, (), ["x", "y"])).register()
    return keys


async def test_an_argument_neither_reads_nor_writes_another_templates_entry(cache: Client) -> None:
    def echo(template: str) -> Any:
        async def function(x: str, y: str = "") -> bytes:  # noqa: ARG001
            return b"own"

        return cache.cached(template, ignore=["x", "y"])(function)

    for vector in RIVALS:
        echo(vector["other"])
        own, values, key = echo(vector["template"]), vector["values"], vector["key"]
        await cache.set(key, b"other")
        assert await own(*values) == (b"own" if vector["is_taken"] else b"other"), vector
        assert own.key(*values) == key
        assert await own.invalidate(*values)
        assert await own(*values) == b"own"
        assert await cache.get(key) == (None if vector["is_taken"] else b"own"), vector


templates = st.lists(st.sampled_from(["{x}", "{y}", ":", "/", "b"]), min_size=1, max_size=5).map("".join)


@given(st.lists(templates, max_size=8), st.lists(st.tuples(*[st.text("b:/", max_size=3)] * 2), max_size=30))
def test_only_equal_templates_share_a_key(texts: list[str], calls: list[tuple[str, str]]) -> None:
    TEMPLATES.clear()
    owners: dict[str, str] = {}
    for keys in [registered(text) for text in texts]:
        layout = keys.key(("X", "X"), {})
        for call in (keys.call(values, {}) for values in calls):
            assert keys.is_taken(call) or owners.setdefault(call.key, layout) == layout


def test_a_template_that_is_unpickled_keeps_its_keys() -> None:
    pickled = pickle.dumps(CallKeys(registered, "user:{template}:email", ()))
    short = registered("user:{x}")
    assert not short.is_taken(short.call(["ada:email"], {}))
    pickle.loads(pickled)
    assert short.is_taken(short.call(["ada:email"], {}))


def test_templates_that_are_made_from_data_displace_none(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(key_templates, "MAX_BYTES", 5_000)
    registered("user:{x}:email")
    for number in range(20):
        registered(f"user:{number}:orders")
    short = registered("user:{x}")
    shared = [not short.is_taken(short.call([name], {})) for name in ("ada:email", "0:orders", "19:orders")]
    assert shared == [False, False, True]
    assert caplog.text.count("too many key templates") == 1


async def test_a_call_without_the_cache_still_needs_a_permit(start: Start, connect: Connect) -> None:
    cache = await connect(await start(max_concurrent_loads=1))
    began, may_end = asyncio.Event(), asyncio.Event()

    async def query(name: str) -> bytes:
        began.set()
        await may_end.wait()
        return name.encode()

    cache.cached("user:{name}:email")(query)
    user = cache.cached("user:{name}", wait=0.01)(query)
    first = asyncio.create_task(user("ada:email"))
    await began.wait()
    with pytest.raises(OriginBusy):
        await user("bob:email")
    may_end.set()
    assert await first == b"ada:email"
