"""Tells which tables a statement in the binary log changes. No I/O.

It knows the statements that leave rows alone, and takes any other one for a change.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

Name = tuple[str, str]
"""A database and a table, in lower case, because the server may ignore it."""

_TOKEN: Final = re.compile(
    r"""/\*M?!\d*|\*/|/\*.*?\*/|(?:--\s|\#)[^\n]*"""
    r"""|(`(?:[^`]|``)*`|"(?:[^"\\]|\\.|"")*"|'(?:[^'\\]|\\.)*'|[\w$\x80-\U0010ffff]+|\S)""",
    re.DOTALL,
)
_SPACE: Final = re.compile(r"\s")
_ESCAPED_QUOTE: Final = re.compile(r"""\\['"]""")
"""It ends a text with NO_BACKSLASH_ESCAPES, or as the second byte of a character, so it can hide clauses."""
_NAME: Final = r"(\S+(?: \. \S+)?)"
_CREATES_VIEW: Final = re.compile(
    r"create (?:or replace )?(?:algorithm = \w+ )?(?:definer = \S+ (?:@ \S+ )?)?(?:sql security \w+ )?"
    rf"view {_NAME}"
)
_NOT_TABLES: Final = re.compile(
    r"(analyze|optimize|flush|savepoint|release|rollback (work )?to|xa end|set (password|default role))\b"
    r"|(create|alter|drop|rename) (or replace )?(temporary|definer|algorithm|sql security|view|trigger|event"
    r"|(unique |fulltext |spatial |vector )?index|procedure|(aggregate )?function|package|user|role|server"
    r"|sequence|(undo )?tablespace|instance|library|spatial reference)\b"
    r"|(create|alter) (database|schema)\b"
    r"|(insert into|delete from) (mysql \. rds_\w+|rds_heartbeat2) "  # Amazon RDS writes these as statements.
)
_KEEPS_ROWS: Final = re.compile(
    r"add (index|key|unique|fulltext|spatial|foreign|check|partition)\b"
    r"|add constraint (?!(\S+ )?primary )"  # Without a strict sql_mode, a primary key replaces NULL.
    r"|(drop|rename) (index|key|check|primary)\b|alter |(enable|disable) keys|force$"
    r"|(algorithm|lock|comment|auto_increment|row_format|stats_\w+)\b|engine (= )?innodb$"
    r"|(coalesce|analyze|optimize|rebuild|check) partition|reorganize partition .* less than"
)
_CHANGES_COLUMNS: Final = re.compile(r"(add|drop) (?!partition|system)|rename column")

KEEPS_ROWS, DROPS_CONSTRAINT, CHANGES_COLUMNS, CHANGES_ROWS, TRUNCATES = range(5)


class Effect(NamedTuple):
    level: int
    tables: tuple[Name, ...] = ()
    """A table without a name stands for all of its database, and ("", "") for all."""

    def covers(self, name: Name) -> bool:
        return any(each in self.tables for each in (name, (name[0], ""), ("", "")))


UNKNOWN: Final = Effect(CHANGES_ROWS, (("", ""),))


def words_of(statement: str) -> str:
    """Returns the tokens in lower case, between single spaces, and without comments."""
    return " ".join(_SPACE.sub("\0", token) for token in _TOKEN.findall(statement.lower()) if token)


def effect_of(words: str, default_schema: str) -> Effect:
    def names(texts: list[str]) -> tuple[Name, ...]:
        paths = ([default_schema.lower(), *map(_unquoted, text.split(" . "))] for text in texts)
        found = tuple((path[-2], path[-1]) for path in paths)
        return UNKNOWN.tables if any("\ufffd" in "".join(name) for name in found) else found

    words = re.sub(r"^set statement .*? for ", "", words)
    words = re.sub(r" if (not )?exists\b", "", words) + " "
    if match := _CREATES_VIEW.match(words):  # It may take the name of a mapped table.
        return Effect(KEEPS_ROWS, names([match[1]]))
    if _NOT_TABLES.match(words):
        return Effect(KEEPS_ROWS)
    if words.startswith(("grant ", "revoke ")):
        return Effect(KEEPS_ROWS, UNKNOWN.tables)
    if match := re.match(rf"truncate (?:table )?{_NAME}", words):
        return Effect(TRUNCATES, names([match[1]]))
    if match := re.match(r"(?:drop|create or replace) (?:database|schema) (\S+)", words):
        return Effect(CHANGES_ROWS, ((_unquoted(match[1]), ""),))
    if match := re.match(rf"create (?:or replace )?table {_NAME}", words):
        return Effect(CHANGES_ROWS, names([match[1]]))
    if match := re.match(r"(?:drop|rename|repair) tables?( .*)", words):
        return Effect(CHANGES_ROWS, names(re.findall(rf"(?:^|,| to) {_NAME}", match[1])))
    if match := re.match(rf"alter (?:online )?(ignore )?table {_NAME} (.*)", words):
        others = re.findall(rf"(?:^| )(?:table|rename(?: to| as)?) {_NAME}", match[3])
        is_unclear = match[1] or _ESCAPED_QUOTE.search(words)
        level = CHANGES_ROWS if is_unclear else max(map(_level, _clauses(match[3])))
        return Effect(level, names([match[2], *others]))
    return UNKNOWN


def _clauses(words: str) -> list[str]:
    clauses, depth = list[list[str]]([[]]), 0
    for word in words.split(" "):
        depth += (word == "(") - (word == ")")
        if word == "," and not depth:
            clauses.append([])
        else:
            clauses[-1].append(word)
    return [" ".join(each).strip() for each in clauses]


def _level(clause: str) -> int:
    if clause.startswith("truncate "):
        return TRUNCATES
    if re.match(r"drop (foreign|constraint)\b", clause):
        return DROPS_CONSTRAINT
    if _KEEPS_ROWS.match(clause):
        return KEEPS_ROWS
    return CHANGES_COLUMNS if _CHANGES_COLUMNS.match(clause) else CHANGES_ROWS


def _unquoted(word: str) -> str:
    word = word.replace("\0", " ")
    return word[1:-1].replace(word[0] * 2, word[0]) if word[0] in '`"' else word
