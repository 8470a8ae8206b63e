"""Tells from a table's columns before and after a migration whether its values have changed. No I/O."""

import re
from typing import Final, NamedTuple

from cacheservice.tools.follow.mysql.statements import CHANGES_COLUMNS, CHANGES_ROWS, KEEPS_ROWS

_BITS: Final = {"tinyint": 8, "smallint": 16, "mediumint": 24, "int": 32, "bigint": 64}
_TEXTS: Final = {"varchar", "tinytext", "text", "mediumtext", "longtext"}
_BLOBS: Final = {"varbinary", "tinyblob", "blob", "mediumblob", "longblob"}


class Definition(NamedTuple):
    """A row of information_schema.columns."""

    type: str
    declared: str
    charset: str | None
    collation: str | None
    max_bytes: int
    extra: str
    nullable: str
    expression: str | None


def compare(old: dict[str, Definition], new: dict[str, Definition], *, is_strict: bool) -> int:
    """Returns what a migration from the `old` to the `new` columns has changed, such as CHANGES_ROWS.

    With a strict sql_mode, a value that does not fit fails the migration, instead of being cut.
    """
    levels = [_compare(each, new[name], is_strict=is_strict) for name, each in old.items() if name in new]
    return max([KEEPS_ROWS if old and list(old) == list(new) else CHANGES_COLUMNS, *levels])


def _compare(old: Definition, new: Definition, *, is_strict: bool) -> int:
    if old.expression != new.expression:
        return CHANGES_ROWS
    types, is_alike = {old.type, new.type}, old.collation == new.collation
    if old.declared == new.declared:
        fits = True
    elif types <= _TEXTS or types <= _BLOBS or (old.type == "char" and new.type in {"char", *_TEXTS}):
        fits = _characters(old) <= _characters(new) and old.max_bytes <= new.max_bytes
    elif types <= _BITS.keys():
        fits = _range(new).start <= _range(old).start and _range(old).stop <= _range(new).stop
        is_alike = not re.search(r"zerofill|tinyint\(1\)", old.declared + new.declared)
    elif types in ({"enum"}, {"set"}):
        fits = new.declared.startswith(old.declared.removesuffix(")") + ",")
    elif types in ({"decimal"}, {"datetime"}, {"timestamp"}, {"time"}) and _scale(old) <= _scale(new):
        fits = False  # Nothing is rounded, but values may print differently.
    else:
        return CHANGES_ROWS
    if not fits or old.charset != new.charset or (old.nullable, new.nullable) == ("YES", "NO"):
        return CHANGES_COLUMNS if is_strict else CHANGES_ROWS
    # AUTO_INCREMENT renumbers zeros, and INVISIBLE hides a column.
    return KEEPS_ROWS if is_alike and old.extra == new.extra else CHANGES_COLUMNS


def _range(column: Definition) -> range:
    size = 2 ** _BITS[column.type]
    return range(size) if "unsigned" in column.declared else range(-size // 2, size // 2)


def _characters(column: Definition) -> int:
    return _scale(column) or column.max_bytes


def _scale(column: Definition) -> int:
    """Returns the last number in the type's parentheses."""
    match = re.search(r"(\d+)\)", column.declared)
    return int(match[1]) if match else 0
