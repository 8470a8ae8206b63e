"""Learns which tables a cached function reads, so that a session's changes of others do not cost its hits."""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Final

from sqlalchemy import inspect
from sqlalchemy.orm import MANYTOONE, Mapper

MAX_WORDS: Final = 5_000
MAX_OBJECTS: Final = 100
"""A session with more changed objects counts as having changed every table."""
ANY_TABLE: Final = ""
_WORD: Final = re.compile(r"\w{1,128}")


class ReadTables:
    """The words of all queries that a function has run in this process. The tables are among them."""

    def __init__(self) -> None:
        self.is_known = False
        """Whether the function has returned once."""
        self._words: set[str] = set()

    def add(self, text: str) -> None:
        if len(self._words) <= MAX_WORDS:
            self._words.update(_WORD.findall(text.lower())[: MAX_WORDS + 1])

    def may_include(self, tables: set[str]) -> bool:
        is_full = len(self._words) > MAX_WORDS
        return bool(tables) and (is_full or ANY_TABLE in tables or not self._words.isdisjoint(tables))

    @contextmanager
    def learning(self) -> Iterator[None]:
        outer = _LEARNING.set((*_LEARNING.get(), self))
        try:
            yield
            self.is_known = True
        finally:
            _LEARNING.reset(outer)

    def pass_on(self) -> None:
        """Tells the cached functions around the caller, which depend on these tables even after a hit."""
        for outer in _LEARNING.get():
            outer.add(" ".join(self._words.copy()))


_LEARNING: Final[ContextVar[tuple[ReadTables, ...]]] = ContextVar("cacheservice_tables", default=())


def note_statement(text: str) -> None:
    for each in _LEARNING.get():
        each.add(text)


def tables_of(mapper: Mapper[Any]) -> set[str]:
    return {_word(table) for table in mapper.tables}


def changed_tables(objects: Iterable[object]) -> set[str]:
    """Returns the tables that a flush of these objects writes."""
    tables: set[str] = set()
    for count, each in enumerate(objects):
        if count == MAX_OBJECTS:
            return {ANY_TABLE}
        state: Any = inspect(each)
        tables |= tables_of(state.mapper)
        for relation in state.mapper.relationships:
            if relation.direction is not MANYTOONE and state.attrs[relation.key].history.has_changes():
                has_own_table = relation.secondary is not None
                tables |= {_word(relation.secondary)} if has_own_table else tables_of(relation.mapper)
    return tables


def _word(table: object) -> str:
    words = _WORD.findall(getattr(table, "name", "").lower())
    return words[0] if words else ANY_TABLE
