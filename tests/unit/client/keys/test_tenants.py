"""What the conformance suite cannot see of a view with tenants."""

import asyncio
import copy
import inspect
from collections.abc import Mapping
from typing import Any
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice import Client, SyncClient, Tenants
from cacheservice.client.keys.tenants import Scope, caller_key
from cacheservice.errors import InvalidArgument
from cacheservice.keys import namespace_of
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.filtered import covers_key
from tests.unit.client.tenancy import TENANTS, acting_for, tenant

texts = st.lists(st.sampled_from([":", "@t=", "@", "a", "%3A", "{", "}", "#", "p:"]), max_size=5).map("".join)
names = texts.filter(bool)


@given(st.lists(st.tuples(names, names), min_size=2, max_size=30), names)
def test_a_stored_name_has_one_owner_and_a_prefix_covers_only_its_own(pairs: Any, prefix: str) -> None:
    asking, owners = Scope(pairs[0][0], ("p:",)), {}
    for name, key in pairs:
        scope = Scope(name, ("p:",))
        try:
            stored, tag = scope.key(key), scope.tag(key + "x" * 120)
        except InvalidArgument:
            assert key.startswith("p:")
            continue
        owner = None if key.startswith("p:") else name
        assert owners.setdefault(("key", stored), (owner, key)) == (owner, key)
        assert owners.setdefault(("tag", tag), (owner, key)) == (owner, key)
        assert (caller_key(stored), namespace_of(stored)) == (key, namespace_of(key))
        assert covers_key(asking.everything(), stored, Namespaces()) == (owner == asking.tenant)
        if not prefix.startswith("p:"):
            is_meant = owner == asking.tenant and key.startswith(prefix)
            assert covers_key(asking.pattern(prefix), stored, Namespaces()) == is_meant


@pytest.mark.parametrize("kind", [Client, SyncClient])
def test_every_method_is_translated_or_names_no_entry(kind: Any) -> None:
    view = type(kind("127.0.0.1:1").with_tenants(TENANTS))
    inherited = {
        name
        for name, method in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_") and getattr(view, name) is method
    }
    # `cached` and the two views call private methods that the view replaces.
    assert inherited <= {"cached", "typed", "with_codec", "close", "node_addresses", "publish", "subscribe"}


def test_what_may_be_a_tenant() -> None:
    assert [Scope(each).key("a:1") for each in (7, UUID(int=1))] == ["a:@t=7:1", f"a:@t={UUID(int=1)}:1"]
    with pytest.raises(TypeError, match="a tenant must be"):
        Scope(object())
    with pytest.raises(InvalidArgument, match="tenant"):
        Scope("\ud800")
    with pytest.raises(ValueError, match="without '@'"):
        Tenants(tenant, shared=["user:@"])


def test_a_copy_keeps_its_tenants() -> None:
    view: Any = SyncClient("127.0.0.1:1").with_tenants(Tenants(str)).typed(int)
    with pytest.raises(InvalidArgument, match="tenant"):
        copy.deepcopy(view).set("a", 1)
    with pytest.raises(TypeError, match="reaches all tenants"):
        view.flush_all()


async def test_callers_see_their_own_keys(cache: Client) -> None:
    view, asked = cache.with_tenants(TENANTS).typed(str), list[Any]()

    async def load(key: str) -> str:
        return f"{tenant.get(None)} {key}"

    async def load_all(keys: list[str]) -> dict[str, str]:
        return {key: await load(key) for key in keys}

    async def write(key: str, _value: str) -> None:
        asked.append(key)

    for name in ("a", "b"):
        with acting_for(name):
            assert await view.get_or_load("n:1", load, tags=["t"]) == f"{name} n:1"
            assert await view.get_or_load_many(["n:1", "n"], load_all) == await load_all(["n:1", "n"])
            assert (await view.warm(["n:1", "m:2"], load))[:2] == (1, 1)
            await view.write_through("n:3", name, write)
            assert await view.delete_many(["n:3"], return_errors=True) == {"n:3": True}
            found = {each.key: (each.value, each.tags) async for each in view.scan("n", values=True)}
            assert found == {"n:1": (f"{name} n:1", ("t",)), "n": (f"{name} n", ())}
            assert {each.key async for each in view.scan()} == {"n:1", "n", "m:2"}
            assert [each.key async for each in view.scan("m:")] == ["m:2"]
    assert asked == ["n:3", "n:3"]
    assert await view.get_or_load_many(["n:1"], load_all) == {"n:1": "None n:1"}
    assert len([each async for each in cache.scan()]) == 6
    with pytest.raises(InvalidArgument, match="tenant"):
        view.scan()


async def own_name(field=None):
    return {field: tenant.get().encode()} if field else tenant.get().encode()


LOADS = {
    "one key": lambda view: view.get_or_load("n:1", lambda _: own_name()),
    "many keys": lambda view: view.get_or_load_many(["n:1"], lambda _: own_name("n:1")),
    "warming": lambda view: view.warm(["n:1"], lambda _: own_name()),
    "a hash": lambda view: view.hash("n:1").get_or_load(lambda _: own_name("field")),
}


@pytest.mark.parametrize("load", LOADS)
async def test_a_load_that_is_awaited_later_runs_for_the_tenant_of_its_call(cache, load):
    view, calls = cache.with_tenants(TENANTS), []
    for name in "ab":
        with acting_for(name):
            calls.append(LOADS[load](view))
    with acting_for("c"):
        await asyncio.gather(*calls)
    for name in "ab":
        key = Scope(name).key("n:1")
        assert await (cache.hash(key).get("field") if load == "a hash" else cache.get(key)) == name.encode()


async def test_a_load_whose_tenant_cannot_be_brought_back_stores_nothing(cache):
    current = ["a"]
    view = cache.with_tenants(Tenants(lambda: current[0]))
    call = view.get_or_load("n:1", lambda _: asyncio.sleep(0, current[0].encode()))
    current[0] = "b"
    assert await call == b"b"
    assert [each async for each in cache.scan()] == []


def test_a_shared_prefix_that_looks_like_a_pattern_is_questioned(caplog):
    Tenants(tenant, shared=["plan:", "price:*"])
    assert [each.getMessage().partition(" is ")[0] for each in caplog.records] == ["Tenants: 'price:*'"]


async def test_a_cached_function_is_cached_for_each_tenant(cache: Client) -> None:
    view, loads = cache.with_tenants(TENANTS), []

    @view.cached("user:{number}", tags=["team:{number}"])
    async def user(number: int) -> str:
        loads.append(tenant.get(None))
        return f"{loads[-1]} {number}"

    for name in ("a", "b", None) * 2:
        with acting_for(name):
            assert await user(1) == f"{name} 1"
    with acting_for("a"):
        assert await user.invalidate(1)
    with acting_for("b"):
        assert (await view.invalidate_tag("team:1")).removed == 1
    assert loads == ["a", "b", None, None]


async def test_the_handle_of_a_collection_serves_each_tenant(cache: Client) -> None:
    view = cache.with_tenants(TENANTS)
    feed, seen, fields = view.sorted_set("feed:1"), view.unsorted_set("seen:{1}"), view.hash("hash:1")

    async def load(key: str) -> dict[str, bytes]:
        return {key: str(tenant.get(None)).encode()}

    for name in ("a", "b"):
        with acting_for(name):
            await view.set("post:1", name.encode())
            await feed.add({":1": 1, ":@t=a:1": 2}, tags=["feeds"])
            await seen.add(name)
            await view.unsorted_set("seen:{1}:2").add(name * 2)
            assert await feed.entries("post") == [(":@t=a:1", None), (":1", name.encode())]
            assert await seen.union("seen:{1}:2") == {name, name * 2}
            assert [each async for each in seen] == [name]
            assert await fields.get_or_load(load) == {"hash:1": name.encode()}
            assert (await view.invalidate_tag("feeds")).removed == 1
    assert (await seen.size(), await fields.get_or_load(load)) == (0, {"hash:1": b"None"})
    with pytest.raises(InvalidArgument, match="tenant"):
        await seen.add("c")


async def test_write_behind_calls_its_writer_for_one_tenant_at_a_time(cache: Client) -> None:
    view, saved = cache.with_tenants(TENANTS), {}

    async def save(values: Mapping[str, bytes]) -> None:
        saved.update({(tenant.get(), key): value for key, value in values.items()})

    async def put(name: int, key: str) -> None:
        tenant.set(name)
        await behind.set(key, b"%d" % name)

    async with view.write_behind(save) as behind:
        await asyncio.gather(put(1, "n:1"), put(2, "n:1"), put(3, "plan:1"))
    assert saved == {(1, "n:1"): b"1", (2, "n:1"): b"2", (None, "plan:1"): b"3"}
    with pytest.raises(TypeError, match="ContextVar"):
        cache.with_tenants(Tenants(tenant.get)).write_behind(save)


async def test_a_blocking_client_has_the_same_rule(address: str, cache: Client) -> None:
    saved: list[Any] = []

    def work() -> None:
        with SyncClient(address, timeout=60) as plain:
            view = plain.with_tenants(TENANTS)

            @view.cached("user:{number}")
            def user(number: int) -> str:
                return f"{tenant.get(None)} {number}"

            with view.write_behind(lambda values: saved.append((tenant.get(), values))) as behind:
                for name in ("a", "b"):
                    with acting_for(name):
                        assert user(1) == f"{name} 1"
                        view.list("jobs:1").push(name.encode())
                        assert list(view.list("jobs:1")) == [name.encode()]
                        assert view.get_or_load_many(["n:2"], lambda keys: {keys[0]: b"2"}) == {"n:2": b"2"}
                        behind.set("n:1", name.encode())
                        assert view.call(lambda client: client.get("n:1")) == name.encode()
                        assert user.invalidate(1)
            assert (user(1), view.get("n:1", 0)) == ("None 1", 0)
            assert view.invalidate_tenant("a").removed == 3

    await asyncio.to_thread(work)
    assert saved == [("a", {"n:1": b"a"}), ("b", {"n:1": b"b"})]
    assert {each.key async for each in cache.scan()} == {"jobs:@t=b:1", "n:@t=b:1", "n:@t=b:2"}
