"""A SessionCache shares only what is committed, and invalidates when a transaction has ended."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from cacheservice import Client, SyncClient
from cacheservice.contrib import removals
from cacheservice.contrib.failed_writes import FailedWrites
from cacheservice.contrib.sqlalchemy import SessionCache
from cacheservice.errors import CacheServiceError, Unavailable
from cacheservice.testing import NodeProcess, wait_until
from tests.unit.contrib.conftest import NOBODY

KEY = "sqlalchemy:tea"


class Base(DeclarativeBase):
    pass


class Product(Base):
    __tablename__ = "products"
    name: Mapped[str] = mapped_column(primary_key=True)
    price: Mapped[int]


@dataclass
class Shop:
    sessions: sessionmaker[Session]
    cache: SessionCache
    price: Callable[[Any, str], int]
    queries: list[str] = field(default_factory=list)

    def price_elsewhere(self) -> int:
        with self.sessions() as session:
            return self.price(session, "tea")

    def change(self, price: int) -> None:
        with self.sessions.begin() as session:
            session.get_one(Product, "tea").price = price
            self.cache.invalidate(session, KEY)


@pytest.fixture(params=["postgresql", "sqlite"])
def shop(request: pytest.FixtureRequest, node: str, tmp_path: Path) -> Iterator[Shop]:
    url = f"sqlite:///{tmp_path}/db"
    if request.param == "postgresql":
        url = request.getfixturevalue("postgres").url.replace("postgres:", "postgresql+psycopg2:")
    engine = create_engine(url)
    Base.metadata.drop_all(engine)
    Base.metadata.create_all(engine)
    with SyncClient(node, timeout=10) as client:
        cache, queries = SessionCache(client), []

        @cache.cached("sqlalchemy:{name}", ttl=600, tags=["sqlalchemy"])
        def price(session: Session, name: str) -> int:
            queries.append(name)
            return session.get_one(Product, name).price

        made = Shop(sessionmaker(engine), cache, price, queries)
        with made.sessions.begin() as session:
            session.add(Product(name="tea", price=3))
            cache.invalidate(session, KEY)
        yield made
    engine.dispose()


@pytest.mark.parametrize("how", ["unflushed", "flushed", "raw"])
def test_uncommitted_rows_are_not_shared(shop: Shop, how: str) -> None:
    with shop.sessions() as session:
        if how == "raw":
            session.execute(text("UPDATE products SET price = 0"))
        else:
            session.get_one(Product, "tea").price = 0
        if how == "flushed":
            session.flush()
        assert (shop.price(session, "tea"), shop.price_elsewhere()) == (0, 3)
    assert shop.price_elsewhere() == 3


@pytest.mark.parametrize(("keys", "tags"), [([KEY], []), ([], ["sqlalchemy"])])
def test_invalidation_follows_the_outermost_commit(shop: Shop, keys: list[str], tags: list[str]) -> None:
    with shop.sessions.begin() as session:
        with session.begin_nested():
            session.execute(text("SELECT 1"))
            shop.cache.invalidate(session, *keys, tags=tags)
        session.execute(text("UPDATE products SET price = 4"))
        assert (shop.price_elsewhere(), shop.price(session, "tea")) == (3, 4)
    assert shop.price_elsewhere() == 4


def test_an_invalidation_after_the_commit_does_not_wait(shop: Shop) -> None:
    assert shop.price_elsewhere() == 3
    with shop.sessions() as session:
        session.execute(text("UPDATE products SET price = 4"))
        session.commit()
        shop.cache.invalidate(session, KEY)
        assert shop.price_elsewhere() == 4


def test_transactions_that_only_read_fill_the_cache(shop: Shop) -> None:
    scoped = scoped_session(shop.sessions)
    for _ in range(3):
        scoped.execute(text("SELECT 1"))
        assert shop.price(scoped, "tea") == 3
        scoped.remove()
    assert shop.queries == ["tea"]


def test_an_object_that_the_session_had_is_not_shared(shop: Shop) -> None:
    with shop.sessions() as session:
        tea = session.get_one(Product, "tea")
        shop.change(4)
        assert shop.price(session, "tea") == tea.price == 3
    assert shop.price_elsewhere() == 4


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
def test_a_snapshot_is_shared_only_if_the_load_has_begun_it(shop: Shop) -> None:
    engine = shop.sessions.kw["bind"].execution_options(isolation_level="REPEATABLE READ")
    with Session(engine) as session:
        session.execute(text("SELECT 1"))
        shop.change(4)
        assert shop.price(session, "tea") == 3
    for _ in range(2):
        with Session(engine) as session:
            assert shop.price(session, "tea") == 4
    assert len(shop.queries) == 2


def test_a_script_gets_the_error_of_an_invalidation_and_the_commit_stands(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(removals, "is_long_lived", lambda: False)
    with SyncClient(NOBODY, timeout=0.05) as client:
        shop.cache = SessionCache(client)
        with pytest.raises(CacheServiceError):
            shop.change(4)
        with shop.sessions() as session:
            with session.begin_nested():
                assert session.get_one(Product, "tea").price == 4
            shop.cache.invalidate(session, KEY)
    assert "an invalidation has failed" in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_server_repeats_a_failed_invalidation(
    is_async: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removals, "is_long_lived", lambda: True)
    node = NodeProcess(tmp_path, "n1")
    try:
        with SyncClient(node.address, timeout=10) as other, SyncClient(node.address, timeout=0.3) as blocking:
            async with Client(node.address, timeout=0.3) as client, AsyncSession() as session:
                other.set(KEY, b"old", tags=["tea"])
                other.set("other", b"old")
                await session.begin()
                SessionCache(client if is_async else blocking).invalidate(session, "other", tags=["tea"])
                node.pause()
                await session.commit()
                node.resume()
                await asyncio.to_thread(
                    wait_until, lambda: not other.get_many([KEY, "other"]), "both are removed"
                )
    finally:
        node.kill()


@pytest.mark.parametrize("is_async", [False, True])
async def test_an_entry_is_a_miss_while_its_invalidation_waits(
    is_async: bool, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lost(*_names: object) -> None:
        raise Unavailable("the call was lost")

    monkeypatch.setattr(removals, "is_long_lived", lambda: True)
    prices = dict.fromkeys("abc", 3)

    def price(session: Any, name: str) -> int:
        assert isinstance(session, AsyncSession)
        return prices[name]

    async def price_async(session: Any, name: str) -> int:
        return price(session, name)

    with SyncClient(node, timeout=10) as blocking:
        async with Client(node, timeout=10) as client, AsyncSession() as session:
            cache, prefix = SessionCache(client if is_async else blocking), f"waiting{is_async}:"
            cached: Any = cache.cached(prefix + "{name}", ttl=600, tags=[prefix + "{name}"])
            read = cached(price_async if is_async else price)

            async def read_all() -> list[int]:
                return [await read(session, name) if is_async else read(session, name) for name in prices]

            assert await read_all() == [3, 3, 3]
            prices.update(a=4, b=4, c=4)
            with monkeypatch.context() as outage:
                outage.setattr(removals, "_send", lost)
                outage.setattr(FailedWrites, "_delete", lost)
                await session.begin()
                cache.invalidate(session, prefix + "a", tags=[prefix + "b"])
                await session.commit()
                assert await read_all() == [4, 4, 3]
            await asyncio.to_thread(
                wait_until, lambda: not blocking.get_many([prefix + "a", prefix + "b"]), "both are removed"
            )


@pytest.mark.parametrize("shop", ["sqlite"], indirect=True)
async def test_async_sessions(shop: Shop, node: str) -> None:
    engine = create_async_engine(shop.sessions.kw["bind"].url.set(drivername="sqlite+aiosqlite"))
    sessions = async_sessionmaker(engine)
    async with Client(node, timeout=10) as client:
        cache = SessionCache(client)

        @cache.cached("sqlalchemy:{name}", ttl=600)
        async def price(name: str, *, session: AsyncSession) -> int:
            shop.queries.append(name)
            return (await session.get_one(Product, name)).price

        async def elsewhere() -> int:
            async with sessions() as session:
                return await price("tea", session=session)

        async with sessions.begin() as session:
            await session.execute(text("UPDATE products SET price = 4"))
            assert await price("tea", session=session) == 4
            assert await asyncio.gather(elsewhere(), elsewhere()) == [3, 3]
            cache.invalidate(session, KEY)
        assert (await elsewhere(), await elsewhere(), len(shop.queries)) == (4, 4, 3)
    await engine.dispose()
