"""A FastAPI service with a session of SQLAlchemy for each request, and the default settings of both."""

import atexit
from typing import Annotated

from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient
from redis import Redis
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from cacheservice import SyncClient
from cacheservice.contrib.sqlalchemy import SessionCache
from tests.e2e.contrib.transactions.databases import sqlalchemy_engine
from tests.e2e.contrib.transactions.shops.waves import PRICE, USERS, Wave

CALLS = ("cached",)


class Base(DeclarativeBase):
    pass


class User(Base):
    __tablename__ = "fastapi_users"
    id: Mapped[int] = mapped_column(primary_key=True)
    visits: Mapped[int] = mapped_column(default=0)


class Product(Base):
    __tablename__ = "fastapi_products"
    id: Mapped[int] = mapped_column(primary_key=True)
    price: Mapped[int]


def query(session, key: str) -> int:  # noqa: ARG001
    Wave.current.query()
    return session.get_one(Product, 1).price


def service(engine, prices):
    app = FastAPI()

    def open_session():
        with Session(engine) as session:
            yield session

    def current_user(user_id: int, session: Annotated[Session, Depends(open_session)]):
        return session.get_one(User, user_id)

    @app.get("/{store}/{write}/{key}/{user_id}")
    def route(
        store: str,
        write: str,
        key: str,
        user: Annotated[User, Depends(current_user)],
        session: Annotated[Session, Depends(open_session)],
    ):
        if write == "before":
            user.visits += 1
        with Wave.current.cached_call():
            price = prices[store](session, key)
        if write == "after":
            user.visits += 1
        if write != "none":
            session.commit()
        return price

    return app


class Shop:
    def __init__(self, node, redis_url, url):
        engine = sqlalchemy_engine(url)
        Base.metadata.drop_all(engine)
        Base.metadata.create_all(engine)
        with Session(engine) as session, session.begin():
            session.add_all([Product(id=1, price=PRICE), *(User(id=1 + each) for each in range(USERS))])
        self._stores = {"ours": SyncClient(node, timeout=60), "redis": Redis.from_url(redis_url)}
        cached = SessionCache(self._stores["ours"]).cached("price:{key}", ttl=600)(query)
        self._browser = TestClient(service(engine, {"ours": cached, "redis": self._through_redis}))
        # Otherwise each request would get an event loop of its own.
        atexit.register(self._browser.__enter__().__exit__)

    def _through_redis(self, session, key):
        if (price := self._stores["redis"].get(f"price:{key}")) is None:
            self._stores["redis"].set(f"price:{key}", price := query(session, key), ex=600)
        return int(price)

    def request(self, store, _call, write, key, user):
        return self._browser.get(f"/{store}/{write}/{key}/{1 + user}").json()

    def delete(self, store, _call, key):
        self._stores[store].delete(f"price:{key}")
