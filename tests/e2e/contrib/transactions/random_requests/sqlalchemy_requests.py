"""A worker's use of SQLAlchemy's ORM. Each isolation level has an engine, and each request a session."""

from sqlalchemy import text, update
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.e2e.contrib.transactions.databases import sqlalchemy_engine, vendor_of
from tests.e2e.contrib.transactions.random_requests import requests
from tests.e2e.contrib.transactions.random_requests.programs import LEGACY, LEVELS

_CONFIGURED = {("postgresql", "repeatable read"), ("mysql", "read committed")}
"""The levels that are not their database's default."""
_engines = {}


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "random_items"
    id: Mapped[int] = mapped_column(primary_key=True)
    version: Mapped[int]


def configure(url, _node):
    vendor = vendor_of(url)
    for level in (*LEVELS[vendor], LEGACY):
        driver = requests.driver_options(url, level) | ({"autocommit": False} if level == "snapshot" else {})
        options = {"isolation_level": level.upper()} if (vendor, level) in _CONFIGURED else {}
        _engines[level] = sqlalchemy_engine(url, driver, **options)


class Requests(requests.Requests):
    Error = DBAPIError

    def __init__(self, setup):
        self._setup = setup
        self._open()

    def _open(self):
        self.session = Session(_engines[self._setup.level], expire_on_commit=self._setup.cache == "session")
        self._objects, self._savepoints = [], []

    def sql(self, statement):
        result = self.session.execute(text(statement))
        return result.all() if result.returns_rows else []

    def query(self, row, how):
        item = self.session.get_one(Item, row)
        if how:
            self._objects.append(item)
        return item.version

    def write(self, row, version, how):
        if how == "update":
            self.session.execute(update(Item).filter_by(id=row).values(version=version))
        elif how == "sql":
            super().write(row, version, how)
        else:
            self.session.get_one(Item, row).version = version
            if how != "unflushed":
                self.session.flush()

    def begin(self, how):
        if how == "snapshot by option":
            self.session.connection(execution_options={"isolation_level": "REPEATABLE READ"})
        super().begin(how)

    def savepoint(self):
        self._savepoints.append(self.session.begin_nested())

    def release(self):
        self._savepoints.pop().commit()

    def undo(self):
        self._savepoints.pop().rollback()

    def commit(self):
        self.session.commit()

    def rollback(self):
        self.session.rollback()

    def close(self):
        self.session.close()
        self._open()
