"""Typed views and typed `cached` functions of both clients."""

from __future__ import annotations

import asyncio
import pickle
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Literal, NotRequired

import pytest
from pydantic import BaseModel
from typing_extensions import TypedDict

from cacheservice import Client, JsonCodec, MsgspecCodec, NearCache, PickleCodec, SyncClient, TopicMessage
from cacheservice.driver.v1.driver_pb2 import GetRequest, SetRequest
from cacheservice.errors import InvalidArgument, Unavailable
from cacheservice.testing import LocalCluster
from cacheservice.v1.admin_pb2 import StatsRequest
from tests.unit.client.conftest import Connect
from tests.unit.client.origin import waiting_calls
from tests.waiting import until

if TYPE_CHECKING:
    from decimal import Decimal


@dataclass
class User:
    name: str
    seen: datetime | None = None


class Team(TypedDict):
    names: dict[int, str]


class Menu(TypedDict):
    kind: Literal["link"]
    children: NotRequired[list[Menu]]


class Pet(BaseModel):
    name: str


ADA = User("Ada", datetime(2030, 1, 2, tzinfo=UTC))
REX = Pet(name="Rex")


async def load_user(_: str) -> User:
    return ADA


async def load_pet(_: str) -> Pet:
    return REX


@pytest.fixture
def blocking() -> Iterator[SyncClient]:
    with LocalCluster() as cluster, SyncClient(cluster.addresses, timeout=60) as client:
        yield client


async def test_views_share_the_connections_but_not_the_codec(cache: Client) -> None:
    users = cache.typed(User)
    await users.set("a", ADA)
    assert await users.get("a") == ADA
    stored: Any = await cache.with_codec(JsonCodec()).get("a")
    assert stored["value"]["name"] == "Ada"
    assert await users.typed(bytes).get("a") == await cache.get("a")
    assert await cache.typed(Pet).get("a") is None
    assert cache.undecodable_values == 1
    async with pickle.loads(pickle.dumps(users)) as copy:
        assert await copy.get("a") == ADA
    await cache.close()
    with pytest.raises(Unavailable, match="closed"):
        await users.get("a")


def test_a_view_that_reconnects_in_a_new_loop_leaves_the_clients_codec(blocking: SyncClient) -> None:
    cache = Client(blocking.target, timeout=60)

    async def use() -> None:
        async with cache:
            assert await cache.typed(User).get_or_load("a", load_user) == ADA
            assert await cache.get_or_load("b", lambda _: asyncio.sleep(0, b"raw")) == b"raw"

    for _ in range(2):
        with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
            runner.run(use())


def test_a_blocking_view_applies_to_all_methods(blocking: SyncClient) -> None:
    async def store(users: Client[User]) -> object:
        await users.set("a", ADA)
        return asyncio.get_running_loop()

    loop = blocking.typed(User).call(store)
    assert blocking.typed(User).call(store) is loop, "dropping the view must not end the client's thread"
    users = blocking.typed(User)
    users.set_many({"b": ADA})
    users.write_through("c", ADA, lambda *_: None)
    with users.write_behind(len) as behind:
        behind.set("d", ADA)
    assert users.get_or_load("e", lambda _: ADA) == users.get("a") == users.lookup("a").value == ADA
    assert users.get_many([*"abcde"]) == dict.fromkeys("abcde", ADA)
    assert [entry.value for entry in users.scan(values=True)] == [ADA] * 5
    users.list("list").push(ADA)
    assert users.list("list").range() == [ADA]
    with users.subscribe("topic") as messages:
        users.publish("topic", ADA)
        message = next(messages)
        assert isinstance(message, TopicMessage)
        assert message.value == ADA
    with pickle.loads(pickle.dumps(users)) as copy:
        assert copy.get("a") == ADA
    assert isinstance(blocking.get("a"), bytes)
    assert blocking.typed(Pet).get_or_load("a", lambda _: REX) == REX
    assert blocking.flush_all().removed == 6


async def test_the_near_cache_gives_each_reader_its_own_object(address: str, connect: Connect) -> None:
    cache = await connect(address, near_cache=NearCache())
    users = cache.typed(User)
    await users.set("a", ADA)
    admin, before = cache.nodes.at(address).admin, -1
    while before != (before := (await admin.Stats(StatsRequest())).hits):  # Until a read reaches no node.
        await users.get("a")
    (await users.get("a", User(""))).name = "changed"
    assert await users.get("a") == ADA
    assert await cache.typed(Pet).get("a") is None
    assert await cache.typed(Pet).get_or_load("a", load_pet) == REX
    assert await users.get("a") is None
    await cache.flush_all()
    assert await cache.get("a") is None


async def test_callers_that_wait_for_a_load_of_another_type_share_a_new_one(
    cache: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    loading, waiting, loads = asyncio.Event(), waiting_calls(monkeypatch), []

    @cache.cached("a")
    async def user() -> User:
        loading.set()
        await until(lambda: len(waiting) == 3)
        return ADA

    @cache.cached("a")
    async def pet() -> Pet:
        loads.append(REX)
        return REX

    first = asyncio.create_task(user())
    await loading.wait()
    assert list(await asyncio.gather(first, pet(), pet(), pet())) == [ADA, REX, REX, REX]
    assert loads == [REX]


async def test_an_unsaved_value_reaches_only_views_that_can_decode_it(cache: Client) -> None:
    saved = asyncio.Event()
    async with cache.typed(User).write_behind(lambda _: saved.wait()) as behind:
        try:
            await behind.set("a", User("unsaved"))
            assert await cache.typed(Pet).get_or_load("a", load_pet) == REX
            assert await cache.typed(User | None).get_or_load("a", load_user) == User("unsaved")
        finally:
            saved.set()


@pytest.mark.parametrize("codec", [None, JsonCodec(), MsgspecCodec(), PickleCodec()])
async def test_cached_returns_the_declared_type(address: str, connect: Connect, codec: Any) -> None:
    cache = await connect(address, codec=codec)
    results = [{1: (ADA, None)}]

    @cache.cached("a:{price}")
    async def users(price: Decimal | None) -> dict[int, tuple[User, None]]:
        assert price is None
        return results.pop()

    assert await users(None) == await users(None) == {1: (ADA, None)}


def test_cached_shares_its_entries_with_a_view(blocking: SyncClient) -> None:
    rows = {1: REX, 2: None}

    @blocking.cached("pet:{number}", ttl=3_600)
    def pet(number: int) -> Pet | None:
        return rows.pop(number)

    assert [pet(1), pet(1), pet(2), pet(2)] == [REX, REX, None, None]
    assert blocking.typed(Pet).get("pet:1") == REX


def test_cached_stores_none_only_if_it_is_declared(
    blocking: SyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    rows: dict[int, Any] = {1: REX, 2: None}
    blocking.get_or_load("pet:1", lambda _: None, absent_ttl=3_600)

    @blocking.cached("pet:{number}")
    def pet(number: int) -> Pet:
        row: Pet = rows.pop(number)
        return row

    assert pet(1) == pet(1) == REX
    assert not pet(2)
    assert "return type" in caplog.text
    assert blocking.lookup("pet:2").outcome.value == "miss"


def test_cached_keeps_a_codec_that_the_application_chose(blocking: SyncClient) -> None:
    class Padded(JsonCodec):
        def encode(self, value: Any) -> bytes:
            return b" " + super().encode(value)

    def as_list() -> list[int]:
        return [1]

    def as_tuple() -> tuple[int]:
        return (1,)

    blocking.with_codec(JsonCodec()).cached("a")(as_list)()
    blocking.with_codec(Padded()).cached("b")(as_tuple)()
    blocking.cached("c", codec=JsonCodec())(as_tuple)()
    assert blocking.get_many([*"abc"]) == {"a": b"[1]", "b": b" [1]", "c": b"[1]"}


def test_a_typed_dict_is_plain_json_only_if_its_fields_are(blocking: SyncClient) -> None:
    cache = blocking.with_codec(JsonCodec())

    @cache.cached("team")
    def team() -> Team:
        return {"names": {1: "Ada"}}

    @cache.cached("menu")
    def menu() -> Menu:
        return {"kind": "link"}

    assert team() == team() == {"names": {1: "Ada"}}
    assert menu() == cache.get("menu") == {"kind": "link"}


def test_a_return_type_may_be_defined_later(blocking: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclass
    class Later:
        pass

    def make() -> Later:
        return Later()

    function = blocking.cached("a")(make)
    with pytest.raises(TypeError, match=r"unknown at run time.*Later"):
        function()
    assert blocking.typed(Later).cached("a")(make)() == Later()
    monkeypatch.setitem(globals(), "Later", Later)
    assert function() == Later()


@pytest.mark.parametrize("routing", ["direct", "proxy"])
async def test_flush_all_empties_all_nodes(connect: Connect, routing: str) -> None:
    async with LocalCluster(2, replication_factor=1, cluster_id="shop") as cluster:
        cache = await connect(", ".join(cluster.addresses) + ",", routing=routing)
        assert list(cache.nodes.targets) == cluster.addresses
        await cache.set_many({f"{number}:a": b"" for number in range(20)})
        assert await cache.flush_all() == (20, ())
        assert [entry async for entry in cache.scan()] == []


async def test_protobuf_messages_keep_their_binary_format(cache: Client) -> None:
    message = SetRequest(if_version=2**63 + 1)

    @cache.cached("message")
    async def load() -> SetRequest | None:
        return message

    assert [await load(), await load(), await cache.typed(SetRequest).get("message")] == [message] * 3
    assert await cache.get("message") == message.SerializeToString()
    other: Any = GetRequest()
    with pytest.raises(InvalidArgument, match="no SetRequest"):
        await cache.typed(SetRequest).set("message", other)


class ThreadCodec:
    """Stores text, and adds the name of the thread that has encoded or decoded it."""

    def encode(self, value: str) -> bytes:
        return f"{value} from {threading.current_thread().name}".encode()

    def decode(self, data: bytes) -> str:
        return f"{data.decode()} to {threading.current_thread().name}"


@pytest.mark.parametrize("near_cache", [None, NearCache()], ids=["abandoned write", "near cache"])
def test_the_codec_runs_in_the_caller_when_the_background_thread_sends(
    blocking: SyncClient, near_cache: NearCache | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SyncClient, "_needs_background", lambda _: True)
    caller = threading.current_thread().name
    expected = f"text from {caller} to {caller}"
    with SyncClient(blocking.target, timeout=60, near_cache=near_cache, compress_above=1) as client:
        cache = client.with_codec(ThreadCodec())
        cache.set_many({"a": "text"})
        assert cache.set_many({"b": "text"}, return_errors=True)["b"]
        assert cache.get("a") == cache.get("a") == cache.lookup("a").value == expected
        assert cache.get_many(["a", "b", "c"]) == {"a": expected, "b": expected}
        assert cache.get("c", "default") == "default"
        with cache.subscribe("news", timeout=60) as subscription:
            cache.publish("news", "text")
            assert subscription.receive() == TopicMessage(expected)


def test_a_message_stays_if_its_decoding_is_interrupted(blocking: SyncClient) -> None:
    interruptions = [KeyboardInterrupt()]

    class Interrupted(JsonCodec):
        def decode(self, data: bytes) -> Any:
            if interruptions:
                raise interruptions.pop()
            return super().decode(data)

    cache = blocking.with_codec(Interrupted())
    with cache.subscribe("news", timeout=60) as subscription:
        cache.publish("news", 1)
        with pytest.raises(KeyboardInterrupt):
            subscription.receive()
        assert subscription.receive(0) == TopicMessage(1)
