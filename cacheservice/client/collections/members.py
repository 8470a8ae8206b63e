"""Conversion between members of sets and their text."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Generic, cast

from typing_extensions import TypeVar

from cacheservice.client.values.arguments import checked_text
from cacheservice.errors import UndecodableValue, format_key

Member = TypeVar("Member", default=str)


class Members(Generic[Member]):
    """The members of a key, of one type, whose constructor must read what its str() gives: str, int, UUID and
    others."""

    __slots__ = ("_key", "kind")

    def __init__(self, key: str, kind: type[Member]) -> None:
        if not isinstance(kind, type):
            raise TypeError(f"member must be a class, such as int, not {kind!r}")
        self._key = key
        self.kind = kind

    def text(self, member: Member) -> str:
        """Raises TypeError if the member is of another type. A bool is no int here: int("True") fails."""
        kind = self.kind
        if type(member) is not kind and (isinstance(member, bool) or not isinstance(member, kind)):
            hint = "" if kind is not str else "; with `member=int`, or another type, a set takes others"
            raise TypeError(f"a member must be {kind.__name__}, not {type(member).__name__}{hint}")
        return checked_text("member", member if isinstance(member, str) else str(member))

    def texts(self, members: Iterable[Member]) -> list[str]:
        return [self.text(member) for member in members]

    def read(self, texts: Iterable[str]) -> list[Member]:
        """Raises UndecodableValue if a member was written as another type."""
        kind: Any = self.kind
        if kind is str:
            return cast("list[Member]", list(texts))
        try:
            return list(map(kind, texts))
        except Exception as error:
            # Its message says which text it was.
            wrong = f"a member of {format_key(self._key)} is not {kind.__name__}: {error}"
            raise UndecodableValue(wrong, key=self._key) from error
