"""Tells which tables a statement in the binary log changes. No I/O.

It knows the statements that leave rows alone, and takes any other one for a change. sqlglot 30 cannot take
its place: it reads neither REPLACE, RENAME TABLE, most clauses for partitions, nor executable comments.
"""

import re
from collections import Counter
from functools import partial
from typing import Final, NamedTuple

Name = tuple[str, str]
"""A database and a table, in lower case, because the server may ignore it."""

_TOKEN: Final = re.compile(
    r"""/\*M?!\d*|\*/|/\*.*?\*/|(?:--(?![^\0- \x7f])|\#)[^\n]*"""
    r"""|(`(?:[^`]++|``)*+`|\[(?:[^]]++|]])*+]|"(?:[^"\\]++|\\.|"")*+"|'(?:[^'\\]++|\\.)*+'|"""
    r"""[\w$\x80-\U0010ffff]+|\S)""",
    re.DOTALL,
)
"""Possessive, because each point to backtrack to takes memory."""
MAX_LENGTH: Final = 4 * 1024 * 1024
"""Characters of the longest statement that is read. Its tokens take many times as much memory."""
_SPACE: Final = re.compile(r"\s")
_OTHER_QUOTING: Final = 1 << 2 | 1 << 20
"""The bits of sql_mode for ANSI_QUOTES and NO_BACKSLASH_ESCAPES."""
STRICT: Final = 1 << 21 | 1 << 22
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
    r"|(drop|rename) (index|key|check|primary)\b|alter (?!.* set (in)?visible)|(enable|disable) keys|force$"
    r"|(algorithm|lock|comment|auto_increment|row_format|stats_\w+|key_block_size"
    r"|(default )?(character set|charset|collate))\b(?!.* engine (?!(= )?innodb))"  # Options need no commas.
    r"|engine (= )?innodb$|partition by|remove partitioning"
    r"|(coalesce|analyze|optimize|rebuild|check) partition|reorganize partition .* less than"
)
_REDEFINES: Final = re.compile(r"modify |change (column )?[`\"]?(\S+?)[`\"]? [`\"]?\2[`\"]? |convert to char")
_CHANGES_COLUMNS: Final = re.compile(r"(add|drop) (?!partition|system)|rename column|change |alter ")
_OPTIONS: Final = r"(?>(?: (?:low_priority|high_priority|delayed|ignore))*)"
_TARGET: Final = r"([^\s.(]\S*(?>(?: \. \S+)?))"
_ALIAS: Final = r"(?: as)?(?: [\w`]+)?"
_WRITES_ONE_TABLE: Final = re.compile(
    rf"(?:insert|replace){_OPTIONS}(?>(?: into)?) {_TARGET} |update{_OPTIONS} {_TARGET}{_ALIAS} set "
    rf"|delete{_OPTIONS} from {_TARGET}{_ALIAS} (?:where |order |limit |$)|load .*? into table {_TARGET} "
)

KEEPS_ROWS, DROPS_CONSTRAINT, REDEFINES_COLUMNS, CHANGES_COLUMNS, CHANGES_ROWS, TRUNCATES = range(6)


class Write(NamedTuple):
    """A statement that was logged in place of its rows. It may also call functions."""

    table: Name | None = None
    among: str = ""
    """Without a `table`, a text that names all those that it writes to."""
    only_inserts: bool = False


class Effect(NamedTuple):
    level: int
    tables: tuple[Name, ...] = ()
    """A table without a name stands for all of its database, and ("", "") for all."""
    swapped: frozenset[Name] = frozenset()
    """Those whose name has passed to another table, as at the end of an online migration."""

    def covers(self, name: Name) -> bool:
        return any(each in self.tables for each in (name, (name[0], ""), ("", "")))


UNKNOWN: Final = Effect(CHANGES_ROWS, (("", ""),))


def words_of(statement: str) -> str:
    """Returns the tokens in lower case, between single spaces, without comments and MariaDB's prefixes.

    Returns "" beyond MAX_LENGTH, whose effect is UNKNOWN.
    """
    if len(statement) > MAX_LENGTH:
        return ""
    words = " ".join(_SPACE.sub("\0", token) for token in _TOKEN.findall(statement.lower()) if token)
    return re.sub(
        r"^(set statement .*? for )?(analyze (format = \S+ )?(?=insert |replace |update |delete ))?",
        "",
        words,
    )


def has_unclear_quotes(statement: str, sql_mode: int | None) -> bool:
    """A backslash does not escape in some modes, or as a character's second byte, so it can hide clauses."""
    before = "" if sql_mode is None or sql_mode & _OTHER_QUOTING else r"[^\0-\x7f]\\*"
    return bool(re.search(before + r"""\\['"]""", statement))


def write_of(statement: str, words: str, default_schema: str, *, is_unclear: bool = False) -> Write | None:
    if re.match(
        r"(select|do) |create (or replace )?(temporary )?table .* (select|table|values (row )?\() ", words
    ):
        return Write()
    if not re.match(r"(insert|replace|update|delete|with|load) ", words) or _NOT_TABLES.match(words + " "):
        return None
    if not is_unclear and (match := _WRITES_ONE_TABLE.match(words + " ")):
        [table] = _names(default_schema, [each for each in match.groups() if each])
        if all(table):
            return Write(table, only_inserts=words.startswith("insert ") and " update " not in words)
    return Write(among=statement)


def effect_of(words: str, default_schema: str, *, is_unclear: bool = False) -> Effect:
    names = partial(_names, default_schema)
    if (match := re.match(rf"create table if not exists {_NAME}", words)) and not write_of("", words, ""):
        return Effect(KEEPS_ROWS, names([match[1]]))  # It does nothing, or there were no rows before either.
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
        tables = names(re.findall(rf"(?:^|,| to) {_NAME}", match[1]))
        old, new = (Counter(tables[start::2] if words.startswith("rename") else ()) for start in (0, 1))
        return Effect(CHANGES_ROWS, tables, frozenset(name for name in new if old[name] == new[name]))
    if match := re.match(rf"alter (?:online )?(ignore )?table {_NAME} (.*)", words):
        others = re.findall(rf"(?:^| )(?:table|rename(?: to| as)?) {_NAME}", match[3])
        level = CHANGES_ROWS if match[1] or is_unclear else max(map(_level, _clauses(match[3])))
        return Effect(level, names([match[2], *others]))
    return UNKNOWN


def _names(default_schema: str, texts: list[str]) -> tuple[Name, ...]:
    paths = ([default_schema, *map(_unquoted, text.split(" . "))] for text in texts)
    found = tuple((path[-2], path[-1]) for path in paths)
    # MariaDB accepts `.users`, of which only the dot arrives here.
    return UNKNOWN.tables if any("." in name or "\ufffd" in "".join(name) for name in found) else found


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
    if _REDEFINES.match(clause):
        return REDEFINES_COLUMNS
    return CHANGES_COLUMNS if _CHANGES_COLUMNS.match(clause) else CHANGES_ROWS


def _unquoted(word: str) -> str:
    word = word.replace("\0", " ")
    return word[1:-1].replace(word[-1] * 2, word[-1]) if word[0] in '`"[' else word
