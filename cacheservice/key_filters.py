"""Filters, with which an invalidation covers only some of the keys that have its prefix.

A filter is a part of the invalidation's *pattern*: the prefix, a mark, and a JSON object. So it travels and
is stored wherever a prefix is. Files hold patterns, so the meaning of one must never change.

A flush lists the namespaces that it spares, and a follower gives the shapes of its keys. Watchers and near
caches hear of the whole prefix. A prefix can have 256 different filters within ten minutes.

The patterns `of_tenant` have no such limit: a node recognizes them, and finds them by a key's mark.
"""

import json
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from cacheservice.errors import InvalidArgument
from cacheservice.keys import RESERVED, TENANT_MARK

MAX_FIELDS: Final = 64
"""Maximum number of fields in all shapes of a filter."""
_MAX_ATTEMPTS: Final = 1_000
"""A key that can be divided into fields in more ways than this counts as having the shape."""
_MARK: Final = f"{RESERVED}\0"

_DATE: Final = r"[0-9]{4,}-[0-9]{2}-[0-9]{2}( BC)?|-?infinity"
_UUID: Final = r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}"
FIELD_TYPES: Final = {
    "integer": r"0|-?[1-9][0-9]*",
    "decimal": r"-?(0|[1-9][0-9]*)(\.[0-9]+)?|NaN|-?Infinity",
    "uuid": _UUID,
    "uuid_hex": r"[0-9a-f]{32}",
    "bytes": r"\\x([0-9a-f]{2})*",
    "bytes_hex": r"([0-9a-f]{2})*|''",
    "bytes_uuid": f"{_UUID}|([0-9a-f]{{2}})*|''",
    "date": _DATE,
    "timestamp": r"[-0-9]{10,} [0-9:]{8}(\.[0-9]+)?(\+00)?( BC)?|-?infinity",
    "lower": r"[^A-Z]*",
    "segment": r"[^:]*",
    "shortened": r".*#[0-9a-f]{64}",
    "text": r".*",
}
"""What a field can hold. Callers choose among these, because their own expressions could take any time."""


class Field(NamedTuple):
    """A part of a key that has one of the FIELD_TYPES or is one of the words, and the text after it."""

    types: Sequence[str]
    words: Sequence[str]
    literal: str


Shape = Sequence[Field]
"""Describes the whole rest of a key after the prefix."""
_Matcher = list[tuple[re.Pattern[str], str]]


@dataclass(frozen=True, slots=True)
class KeyFilter:
    """A parsed pattern."""

    prefix: str
    shapes: Sequence[_Matcher] | None = None
    """If given, a key must have one of them."""
    spares_retained: bool = False
    """Whether each node also spares the namespaces that its own settings retain."""
    spares_by_default: bool = False
    exceptions: frozenset[str] = frozenset()
    """The namespaces for which the opposite of `spares_by_default` holds."""
    only_database_0: bool = False

    def has_shape(self, key: str) -> bool:
        """Whether a key with the prefix has one of the shapes."""
        return any(_matches(each, key, len(self.prefix)) for each in self.shapes or ())


def with_shapes(prefix: str, shapes: Iterable[Shape]) -> str:
    """Returns the pattern for the keys that have the prefix, and then one of the shapes."""
    return _pattern(prefix, {"shapes": list(shapes)})


def of_tenant(prefix: str, mark: str) -> str:
    """Returns the pattern for a tenant's keys that begin with a prefix without a colon."""
    within = Field(("segment",), (), f":{mark}:"), Field(("text",), (), "")
    return with_shapes(prefix, [within, (Field(("segment",), (), mark),)])


def tenant_in(pattern: str) -> str:
    """Returns the mark of a pattern `of_tenant`, and "" for any other."""
    found = _OF_TENANT.fullmatch(pattern)
    return "" if found is None else found[1]


def sparing(
    *, by_default: bool = False, exceptions: Iterable[str] = (), only_database_0: bool = False
) -> str:
    """Returns the pattern for all keys, except those of some namespaces and of all that a node retains."""
    return _pattern("", {"spares": [by_default, sorted(exceptions), only_database_0]})


def _pattern(prefix: str, content: dict[str, object]) -> str:
    return prefix + _MARK + json.dumps(content, ensure_ascii=False, separators=(",", ":"))


_OF_TENANT: Final = re.compile(
    f"[^:{RESERVED}]*"
    + re.escape(of_tenant("", "MARK"))
    .replace("MARK", f"({TENANT_MARK}[-.~%\\w]+)", 1)
    .replace("MARK", r"\1"),
    re.ASCII,
)


def has_filter(pattern: str) -> bool:
    return _MARK in pattern


def prefix_of(pattern: str) -> str:
    """Returns the prefix of all keys that the pattern covers."""
    return pattern.partition(_MARK)[0]


def parse(pattern: str) -> KeyFilter:
    """Parses a pattern with a filter. Raises InvalidArgument."""
    prefix, _, text = pattern.partition(_MARK)
    try:
        [(name, content)] = json.loads(text).items()
        if name == "shapes" and all(content) and sum(map(len, content)) <= MAX_FIELDS:
            return KeyFilter(prefix, [[_compiled(*field) for field in shape] for shape in content])
        if name == "spares":
            by_default, exceptions, only_database_0 = content
            return KeyFilter(
                prefix, None, True, bool(by_default), frozenset(exceptions), bool(only_database_0)
            )
    except AttributeError, LookupError, RecursionError, TypeError, ValueError:
        pass
    raise InvalidArgument.of("prefix", "without U+10FF00 and NUL, which begin a filter", "no valid filter")


@lru_cache(maxsize=4_096)
def filter_of(pattern: str) -> KeyFilter:
    """Like `parse`, but the filter of a later version covers nothing."""
    try:
        return parse(pattern)
    except InvalidArgument:
        return KeyFilter(prefix_of(pattern), spares_by_default=True)


def _compiled(types: Any, words: Any, literal: Any) -> tuple[re.Pattern[str], str]:
    if not all(isinstance(each, str) for each in (*words, literal)):
        raise TypeError("expected text")
    choices = [*(FIELD_TYPES[each] for each in types), *map(re.escape, words)]
    return re.compile("|".join(choices), re.DOTALL), literal


def _matches(shape: _Matcher, key: str, start: int) -> bool:
    last, ending = shape[-1]
    if not key.endswith(ending):
        return False
    starts, attempts = [start], 0
    for field, literal in shape[:-1]:
        following: list[int] = []
        end = key.find(literal, starts[0])
        while end >= 0:
            attempts += len(starts)
            if attempts > _MAX_ATTEMPTS:
                return True
            if _holds(field, key, starts, end):
                following.append(end + len(literal))
            end = key.find(literal, end + 1)
        if not following:
            return False
        starts = following
    return _holds(last, key, starts, len(key) - len(ending))


def _holds(field: re.Pattern[str], key: str, starts: list[int], end: int) -> bool:
    """Whether the text from one of the starts to `end` is a value of the field, perhaps percent-encoded."""
    for start in starts:
        text = key[start:end]
        if start <= end and (field.fullmatch(text) or ("%" in text and field.fullmatch(unquote(text)))):
            return True
    return False
