"""The values that a column can have, and how a placeholder spells them."""

from collections.abc import Mapping, Sequence
from typing import Final, Literal, NamedTuple

from cacheservice.client.keys.spelling import quote_if_ambiguous, spell, spell_column
from cacheservice.tools.follow.mapping import Table

Kind = Literal["integer", "decimal", "boolean", "uuid", "bytes", "date", "timestamp", "enum", "text"]
KINDS: Final[dict[str, Kind]] = {
    "int2": "integer",
    "int4": "integer",
    "int8": "integer",
    "numeric": "decimal",
    "bool": "boolean",
    "uuid": "uuid",
    "bytea": "bytes",
    "date": "date",
    "timestamp": "timestamp",
    "timestamptz": "timestamp",
    "enum": "enum",
}
"""By type, as PostgreSQL names it. All other types count as text."""

_FIELD_TYPES: Final[dict[tuple[Kind, str], str]] = {
    ("integer", "text"): "integer",
    ("integer", "lower"): "integer",
    ("decimal", "text"): "decimal",
    ("uuid", "text"): "uuid",
    ("uuid", "lower"): "uuid",
    ("uuid", "hex"): "uuid_hex",
    ("uuid", "uuid"): "uuid",
    ("bytes", "text"): "bytes",
    ("bytes", "hex"): "bytes_hex",
    ("bytes", "uuid"): "bytes_uuid",
    ("date", "text"): "date",
    ("date", "date"): "date",
    ("timestamp", "text"): "timestamp",
    ("timestamp", "date"): "date",
    ("text", "lower"): "lower",
}
"""What a column of a kind can put into a placeholder with a format. All others can put any text there."""


class ColumnKind(NamedTuple):
    """The values that a column can have."""

    kind: Kind
    is_nullable: bool = False
    labels: Sequence[str] = ()
    """Those of an enum."""


Kinds = Mapping[Table, Mapping[str, ColumnKind]]
"""The kinds of each table's mapped columns."""
ANYTHING: Final = ColumnKind("text", True)


def by_group(kinds: Kinds) -> Kinds:
    """Lets one table stand for those of all tenants' schemas. Where they differ, a column holds anything."""
    groups: dict[Table, dict[str, ColumnKind]] = {}
    for table, columns in kinds.items():
        merged = groups.setdefault(table.group, {})
        for name, kind in columns.items():
            if merged.setdefault(name, kind) != kind:
                merged[name] = ANYTHING
    return groups


def spellings(column: ColumnKind, form: str, null: str | None) -> tuple[str, set[str], set[str]]:
    """Returns one of `key_filters.FIELD_TYPES`, or "" and a list of all spellings; and those of NULL."""
    labels = ("t", "f") if column.kind == "boolean" else column.labels
    texts = {text for label in labels for text in spell_column(label, form)}
    nulls = {spell(None), spell(None) if null is None else null} if column.is_nullable else set()
    type_name = "" if texts else _FIELD_TYPES.get((column.kind, form or "text"), "text")
    return type_name, {*texts, *map(quote_if_ambiguous, texts)}, nulls
