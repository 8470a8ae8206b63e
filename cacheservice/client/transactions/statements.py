"""Tells from the text of an SQL statement whether it may write. In doubt, it may."""

import re
from enum import Enum, IntEnum, auto
from functools import lru_cache
from typing import Final, NamedTuple

from cacheservice.client.transactions.functions import READ_ONLY

MAX_REMEMBERED: Final = 500
MAX_REMEMBERED_LENGTH: Final = 4_000
"""So many statements of up to this length are classified only once."""

_COMMENT: Final = r"/\*(?![!M]).*?\*/|--\s[^\n]*"
_FIRST_WORD: Final = re.compile(rf"(?:[\s(]+|{_COMMENT}|--[^\n]*)*+(\w*)", re.DOTALL)
_QUOTED: Final = re.compile(
    rf"'[^']*+'|\"[^\"]*+\"(?!\s*[(.])|`[^`]*+`(?!\s*[(.])|(\"[^\"]*+\"|`[^`]*+`)|{_COMMENT}", re.DOTALL
)
"""Strings, comments and quoted names. The group has a name that may belong to a call."""
_DEPENDS_ON_DIALECT: Final = re.compile(r"\\['\"]|\$\w*\$|#(?![>-])|--\S|/\*(?:(?!\*/).)*/\*", re.DOTALL)
_WRITES: Final = re.compile(
    r"\b(?:insert|(?<!\bfor )(?<!\bkey )update|delete|merge|into|next value)\b|;\s*\S"
)
_CALL: Final = re.compile(r"(\b(?:as|with|recursive) )?(?<![\w$.\"`\]])([\w$.\"`\[\]]++)\s*\(")
_COLUMNS_OF_CTE: Final = re.compile(r"\([^()]*+\)(?= as (?:(?:not )?materialized )?\( ?(?:select|values)\b)")
_TARGET: Final = re.compile(
    r"(?:insert(?: or \w+| ignore)? into|update|delete from) (?:\S+\.)?[\"`]?(\w+)[\"`]?"
    r"(?: ?\(| values\b| default\b| (?:as )?(?:\w+ )?(?:set|where)\b|$)",
    re.IGNORECASE,
)
_SETS_ISOLATION: Final = re.compile(
    r"isolation level|(?:tx|transaction)_isolation ?(?:[=:']|to\b)|read_uncommitted ?[=(]"
)
_SETS_ANYTHING: Final = re.compile(r"set_config ?\( ?[^ ']")
_FOR_ONE_TRANSACTION: Final = re.compile(r"set (?:local|transaction)\b|begin|start")
_READS_UNCOMMITTED: Final = re.compile(r"\bnolock\b|\breaduncommitted\b|\bwith ur\b")


class Kind(Enum):
    READ = auto()
    """It writes only if one of its `functions` does."""
    WRITE = auto()
    BEGIN = auto()
    COMMIT = auto()
    ROLLBACK = auto()
    ROLLBACK_TO_SAVEPOINT = auto()


class Level(IntEnum):
    """Which rows a query sees. A higher level lets less be cached."""

    READ_COMMITTED = 0
    SNAPSHOT = 1
    """Rows may be as old as the transaction's first statement. That covers any level that is not known."""
    READ_UNCOMMITTED = 2


class Statement(NamedTuple):
    kind: Kind
    functions: tuple[str, ...] = ()
    """Those that a READ calls, and that were not known to be read-only."""
    table: str = ""
    """The only table that a WRITE names as its target; empty if that is not known."""
    level: Level | None = None
    """The isolation level that it sets."""
    is_for_session: bool = False
    """Whether `level` outlasts a transaction."""
    imports_snapshot: bool = False

    def cause_of_write(self) -> str:
        """Says why it counts as a write; empty if it does not."""
        if self.kind is Kind.WRITE:
            return f"it has written to {self.table!r}" if self.table else "it has run more than plain queries"
        for name in self.functions:
            if name not in READ_ONLY:
                return f"it has called {name[:100]!r}, which you can pass to `declare_read_only_functions`"
        return ""


UNKNOWN: Final = Statement(Kind.WRITE)


def classify(sql: object) -> Statement:
    if not isinstance(sql, str):
        return UNKNOWN
    return _remembered(sql) if len(sql) <= MAX_REMEMBERED_LENGTH else _classify(sql)


def level_named(text: str, otherwise: Level) -> Level:
    """Returns the highest level that the text names, in any database's spelling."""
    text = text.lower()
    if "uncommitted" in text:
        return Level.READ_UNCOMMITTED
    if "repeatable" in text or "serializable" in text or "snapshot" in text:
        return Level.SNAPSHOT
    return Level.READ_COMMITTED if "committed" in text else otherwise


def _classify(sql: str) -> Statement:
    first = _FIRST_WORD.match(sql)
    assert first is not None
    word, start = first[1].lower(), first.start(1)
    if word in ("insert", "update", "delete") and ";" not in sql.rstrip("; \n"):  # It may have megabytes.
        target = _TARGET.match(" ".join(sql[start : start + 300].rstrip("; \n").split()))
        return Statement(Kind.WRITE, table=target[1].lower() if target else "")
    text, code = " ".join(sql[start:].lower().split()), _code_of(sql[start:])
    statement = _effect(word, code)
    if _READS_UNCOMMITTED.search(code):
        return statement._replace(level=Level.READ_UNCOMMITTED)
    if code.startswith("set transaction snapshot"):
        return statement._replace(level=Level.SNAPSHOT, imports_snapshot=True)
    if "set_config" in code and _SETS_ANYTHING.search(text):
        return statement._replace(level=Level.SNAPSHOT, is_for_session=True)
    if not _SETS_ISOLATION.search(text if "set_config" in code else code):
        return statement
    is_for_session = ";" in text.rstrip(";") or not _FOR_ONE_TRANSACTION.match(text)
    # Without a name, the level is a parameter or a number.
    return statement._replace(level=level_named(text, Level.READ_UNCOMMITTED), is_for_session=is_for_session)


_remembered: Final = lru_cache(MAX_REMEMBERED)(_classify)


def _code_of(sql: str) -> str:
    """Returns the statement in lowercase, without what is surely a string, a comment or a quoted name."""
    if not _DEPENDS_ON_DIALECT.search(sql):
        sql = _QUOTED.sub(lambda match: match[1] or " ? ", sql)
    return " ".join(sql.lower().split()).replace(" ? (", " (")


def _effect(word: str, code: str) -> Statement:
    if ";" not in code.rstrip("; "):
        if word in ("begin", "start") and not re.search(r"\b(?:end|atomic)\b", code):
            return Statement(Kind.BEGIN)
        if word in ("commit", "end"):
            return Statement(Kind.COMMIT)
        if word in ("rollback", "abort"):
            return Statement(Kind.ROLLBACK_TO_SAVEPOINT if " to " in code else Kind.ROLLBACK)
    if word == "explain" and ";" not in code.rstrip("; ") and not re.search(r"\banaly[sz]e\b", code):
        return Statement(Kind.READ)
    is_query = word in ("select", "with", "values", "show", "set", "savepoint", "release")
    if not is_query or code.startswith("set statement") or _WRITES.search(code):
        return UNKNOWN
    calls = _CALL.findall(_COLUMNS_OF_CTE.sub("", code) if word == "with" else code)
    called = {name.removeprefix("pg_catalog.") for before, name in calls if not before}
    return Statement(Kind.READ, tuple(sorted(called - READ_ONLY)))
