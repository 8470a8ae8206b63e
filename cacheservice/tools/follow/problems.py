"""What a check reports, and the checks of templates that all databases share."""

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from cacheservice.tools.follow.mapping import Field, Table
from cacheservice.util.patterns import prefix_warning, template_warning

_TYPES: Final = {
    "": {"int2", "int4", "int8", "text", "varchar", "bpchar", "uuid", "date", "enum"},
    "hex": {"uuid", "bytea"},
    "uuid": {"uuid", "bytea", "text", "varchar", "bpchar"},
    "date": {"date", "timestamp", "timestamptz"},
}
"""The types that a format accepts, as PostgreSQL names them. Without a format, those with one spelling."""


class Problem(NamedTuple):
    text: str
    statements: tuple[str, ...] = ()
    hazard: str = ""
    """What the statements can break, now or in a later migration."""
    is_note: bool = False
    """True if it has no general remedy, and does not fail the check."""

    def __str__(self) -> str:
        lines = [f"note: {self.text}" if self.is_note else self.text]
        lines += [f"    {statement};" for statement in self.statements]
        return "\n".join([*lines, f"  warning: {self.hazard}"] if self.hazard else lines)


def describe(error: Exception) -> str:
    """Returns an error's message on one line."""
    return " ".join(str(error).split())


def fields_of(table: Table) -> list[Field]:
    return list(dict.fromkeys(field for template in table.templates for field in template.inputs))


def misfit(field: Field, type_name: str) -> str | None:
    """Returns advice if the field's format does not take the type."""
    types = {"bool"} if "/" in field.format else _TYPES.get(field.format)
    if types is None or type_name in types:
        return None
    example = {"bool": "True/False", "bytea": "hex"}.get(type_name, "text")
    return f"say how your keys spell it, as in {{{field.column}:{example}}}"


def collation_problems(table: Table, field: Field, ignored: Sequence[str]) -> Iterator[Problem]:
    """`ignored` names the differences, such as "case", with which the database still finds a row."""
    ignored = [each for each in ignored if (each, field.format) != ("case", "lower")]
    if ignored and field.format in ("", "text", "lower"):
        advice = f", or use {{{field.column}:lower}} for the case" if "case" in ignored else ""
        yield Problem(
            f"the collation of {table}.{field.column} ignores {' and '.join(ignored)}, but keys do not, and "
            f"only the stored spelling is invalidated; if callers vary it, cache no other spelling{advice}",
            is_note=True,
        )


def pattern_problems(tables: Sequence[Table]) -> Iterator[Problem]:
    """Finds wildcards and foreign placeholders, with which a row would invalidate nothing."""
    instead = "name a column in braces, or give these entries a tag, and list that under tags"
    for prefix in dict.fromkeys(prefix for table in tables for prefix in table.shared):
        if warning := prefix_warning(prefix):
            yield Problem(f"shared: {warning}")
    for table in dict.fromkeys(each.group for each in tables):
        warnings = [template_warning(each.text, instead) for each in table.templates]
        warnings += map(prefix_warning, table.tagged_prefixes)
        yield from (Problem(f"{table}: {warning}") for warning in warnings if warning)


def brace_problems(table: Table, columns: list[str]) -> Iterator[Problem]:
    for name in columns:
        if any("{" + name + "}" in literal for each in table.templates for literal in each.literals):
            advice = "{{NAME}} is fixed text; a hash tag is {{{NAME}}}".replace("NAME", name)
            yield Problem(f"{table}: {advice}")
