"""Cached functions that enclose objects of SQLAlchemy or Starlette. Django's are in tenant_site.py."""

import secrets
from collections.abc import Callable, Iterator

import pytest
from starlette.requests import Request

from cacheservice import SyncClient

pytestmark = pytest.mark.slow


@pytest.fixture
def client(node: str) -> Iterator[SyncClient]:
    with SyncClient(node, timeout=10) as opened:
        yield opened


def test_a_request_turns_the_cache_off_unless_it_is_ignored(
    client: SyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    key = f"{secrets.token_hex(4)}:1"

    def view(user: str, *ignore: str) -> str:
        request = Request({"type": "http", "user": user})

        @client.cached(key, ignore=ignore)
        def name() -> str:
            return str(request.user)

        return name()

    assert [view("ada"), view("bob"), client.get(key)] == ["ada", "bob", None]
    [warning] = caplog.messages
    assert "a request" in warning
    assert "ignore=['request']" in warning
    assert [view("ada", "request"), view("bob", "request"), view("eve")] == ["ada", "ada", "eve"]


@pytest.mark.parametrize("has_session", [False, True])
def test_a_mapped_object_counts_by_its_primary_key(client: SyncClient, has_session: bool) -> None:
    pytest.importorskip("sqlalchemy")
    from sqlalchemy import Column, Integer, create_engine, inspect
    from sqlalchemy.orm import DeclarativeBase, Session

    from cacheservice.contrib.sqlalchemy import SessionCache

    class Base(DeclarativeBase):
        pass

    class User(Base):
        __tablename__ = "users"
        id = Column("user_id", Integer, primary_key=True)

    key, runs, engine = f"{secrets.token_hex(4)}:1", [], create_engine("sqlite://")
    cached: Callable[..., Callable[..., None]] = (
        SessionCache(client).cached(key) if has_session else client.cached(key, ignore=["session"])
    )

    def is_hit(user: User) -> bool:
        def orders(session: Session) -> None:  # noqa: ARG001
            runs.append(user)

        runs.clear()
        with Session(engine) as own:
            cached(orders)(own)
        return not runs

    Base.metadata.create_all(engine)
    with Session(engine) as session:
        session.add_all([ada := User(id=1), bob := User(id=2)])
        session.commit()
        users = [ada, bob, User(), User(), User(id=1), ada]
        assert list(map(is_hit, users)) == [False] * 4 + [True] * 2
        assert inspect(ada).expired
    engine.dispose()
