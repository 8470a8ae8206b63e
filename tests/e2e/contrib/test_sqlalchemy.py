"""A SessionCache shares only what is committed, and invalidates when a transaction has ended."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

pytest.importorskip("sqlalchemy")

from sqlalchemy import ForeignKey, create_engine, select, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    Session,
    mapped_column,
    relationship,
    scoped_session,
    sessionmaker,
)

from cacheservice import Client, SyncClient
from cacheservice.contrib.shared.failed_writes import FailedWrites
from cacheservice.contrib.sqlalchemy import SessionCache, removals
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


class Visit(Base):
    __tablename__ = "visits"
    id: Mapped[int] = mapped_column(primary_key=True)
    product_name: Mapped[str | None] = mapped_column(ForeignKey("products.name"))
    product: Mapped[Product] = relationship()


@dataclass
class Shop:
    sessions: sessionmaker[Session]
    cache: SessionCache
    price: Callable[[Any, str], int]
    queries: list[str] = field(default_factory=list)

    def price_elsewhere(self) -> int:
        with self.sessions() as session:
            return self.price(session, "tea")

    def new_function(self, query: Callable[..., Any]) -> Callable[..., Any]:
        """Its key has never changed. An age errs on the safe side by the latency of a response."""

        @self.cache.cached(uuid4().hex, ttl=600, ignore=["given", "query"])
        def cached(session: Session, given: Any = None) -> int:
            self.queries.append("new")
            return query(session, given) if given else query(session)

        return cached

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


def tea_price(session: Session) -> int:
    return session.get_one(Product, "tea").price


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
    scoped, price = scoped_session(shop.sessions), shop.new_function(tea_price)
    for _ in range(3):
        scoped.execute(text("SELECT 1"))
        assert price(scoped) == 3
        scoped.remove()
    assert shop.queries == ["new"]


def test_an_object_that_the_session_had_is_not_shared(shop: Shop) -> None:
    with shop.sessions() as session:
        tea = session.get_one(Product, "tea")
        shop.change(4)
        assert shop.price(session, "tea") == tea.price == 3
    assert shop.price_elsewhere() == 4


@pytest.mark.parametrize(
    "query",
    [
        lambda session, _: session.scalars(select(Product)).one().price,
        lambda session, _: session.get_one(Visit, 1).product.price,
        lambda _, given: given[0].price,
    ],
    ids=["query", "relationship", "argument"],
)
@pytest.mark.parametrize("origin", ["transaction", "earlier transaction", "other session"])
def test_no_way_to_an_old_object_stores_it(shop: Shop, query: Callable[..., int], origin: str) -> None:
    @shop.cache.cached(KEY, ttl=600, ignore=["given", "query"])
    def price(session: Session, given: Any) -> int:
        return query(session, given)

    with shop.sessions.begin() as session:
        session.add(Visit(id=1, product_name="tea"))
    with shop.sessions(expire_on_commit=False) as session:
        tea = session.get_one(Product, "tea")
        if origin == "earlier transaction":
            session.commit()
        elif origin == "other session":
            session.close()
        shop.change(4)
        session.add(tea)
        assert price(session, [tea] if "given" in query.__code__.co_varnames else None) == 3
    assert shop.price_elsewhere() == 4


@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
def test_objects_that_a_function_does_not_use_give_it_no_age(shop: Shop) -> None:
    with shop.sessions() as session:
        session.add(visit := Visit(id=1))
        session.commit()
        assert visit.id == 1
        shop.change(4)
        assert (shop.price(session, "tea"), shop.price_elsewhere(), shop.queries) == (4, 4, ["tea"])


@pytest.mark.parametrize("flushes", [False, True])
def test_sessions_that_change_other_tables_fill_the_cache_and_get_hits(shop: Shop, flushes: bool) -> None:
    price = shop.new_function(tea_price)
    for _ in range(3):
        with shop.sessions.begin() as session:
            session.add(Visit())
            if flushes:
                session.flush()
            assert price(session) == 3
    assert shop.queries == ["new"]
    with shop.sessions() as session:
        session.get_one(Product, "tea").price = 0
        if flushes:
            session.flush()
        assert price(session) == 0


def test_a_session_sees_its_change_although_another_process_has_filled_the_cache(shop: Shop) -> None:
    @shop.cache.cached(KEY)
    def price(session: Session) -> int:
        return tea_price(session)

    assert shop.price_elsewhere() == 3
    with shop.sessions() as session:
        session.get_one(Product, "tea").price = 0
        assert price(session) == 0


@pytest.mark.parametrize("ending", ["commit", "rollback", "savepoint", "joined"])
def test_a_load_after_a_write_is_stored_only_by_its_commit(shop: Shop, ending: str) -> None:
    price, engine = shop.new_function(tea_price), shop.sessions.kw["bind"]
    with engine.connect() as connection:
        if ending == "joined":
            connection.begin()
        with Session(connection) as session:
            session.execute(text("UPDATE products SET price = 3"))
            savepoint = session.begin_nested()
            session.execute(text("UPDATE products SET price = 4"))
            assert price(session) == 4
            {"rollback": session, "savepoint": savepoint}.get(ending, Session()).rollback()
            session.commit()
    with shop.sessions() as session:
        assert (price(session), len(shop.queries)) == ((4, 1) if ending == "commit" else (3, 2))


@pytest.mark.parametrize("begins", [False, True])
def test_a_write_in_autocommit_is_committed_unless_a_statement_has_begun_a_transaction(shop, begins):
    price, engine = shop.new_function(tea_price), shop.sessions.kw["bind"]
    with Session(engine.execution_options(isolation_level="AUTOCOMMIT")) as session:
        for statement in ["BEGIN"] * begins + ["UPDATE products SET price = 4"]:
            session.execute(text(statement))
        assert price(session) == 4
        if begins:
            session.execute(text("ROLLBACK"))
    with shop.sessions() as session:
        assert (price(session), len(shop.queries)) == ((3, 2) if begins else (4, 1))


def test_a_loader_around_a_cached_function_shares_no_uncommitted_row(shop: Shop, node: str) -> None:
    with SyncClient(node, timeout=10) as client, shop.sessions() as session:
        session.get_one(Product, "tea").price = 0
        assert client.get_or_load("page", lambda _: b"%d" % shop.price(session, "tea")) == b"0"
        assert client.get("page") is None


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


@pytest.mark.parametrize("is_async", [False, True])
async def test_waiting_invalidations_hold_a_key_once_and_are_repeated_together(
    is_async: bool, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_down, delete, repeats = True, FailedWrites._delete, []

    def lost(*_names: object) -> None:
        raise Unavailable("the call was lost")

    def repeat(queue: FailedWrites, kind: Any, names: list[str]) -> Any:
        if is_down or len(names) < len(keys):  # An attempt may have begun before the last commit.
            lost()
        repeats.append(sorted(names))
        return delete(queue, kind, names)

    monkeypatch.setattr(removals, "is_long_lived", lambda: True)
    monkeypatch.setattr(removals, "_send", lost)
    monkeypatch.setattr(FailedWrites, "_delete", repeat)
    monkeypatch.setattr("cacheservice.contrib.shared.failed_writes.MAX_BYTES", 2_000)
    keys = [f"merged{is_async}:{name}" for name in "abc"]
    with SyncClient(node, timeout=10) as blocking:
        async with Client(node, timeout=10) as client, AsyncSession() as session:
            cache = SessionCache(client if is_async else blocking)
            await client.set_many(dict.fromkeys(keys, b"old"))
            for key in keys * 20:
                await session.begin()
                cache.invalidate(session, key)
                await session.commit()
            is_down = False
            await asyncio.to_thread(wait_until, lambda: not blocking.get_many(keys), "all are removed")
    assert repeats == [keys]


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

        @cache.cached(key := uuid4().hex, ttl=600)
        async def visits(session: AsyncSession) -> int:
            return len((await session.scalars(select(Visit))).all())

        async with sessions.begin() as session:
            session.add(Visit())
            assert (await visits(session), await client.get(key)) == (1, None)
        assert await client.get(key) is not None
    await engine.dispose()
