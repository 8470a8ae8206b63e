"""The mapping file: which keys and tags depend on the rows of which tables.

Each section `[tables.NAME]` has these options. A name without a schema is looked for in `public`, in Prisma's
`?schema=`, or in MySQL's database.

- `keys`: templates of keys to delete, for the old and the new row. Each begins with fixed text. For a hash
  tag, double the braces: `cart:{{{id}}}:items`.
- `tags`: templates of tags to invalidate, which cost more than keys.
- `tagged_prefixes`: the prefixes of all keys with these tags. It is required if a tag has a placeholder.
- `tenant_column`: the column that names a row's tenant, perhaps with a format, as in "org_id:uuid". A row
  in which it is NULL or empty invalidates its templates for all tenants.
- `tenant_schemas`: instead, the schemas that each have this table for one tenant. It is a list if they are
  named like their tenants, and otherwise a table from schemas to tenants. A pattern such as "tenant_*" also
  covers future schemas, and its * is the tenant. In a table, as in `{ "t_*" = "org-*" }`, it is a part of it.
- `exclude_schemas`: names or patterns of the other schemas that have this table, which are not followed.
  Before the first section, it applies to all tables that do not have the option.
- `null`: the application's text for NULL, if it is not `None`.
- `gradual_flush_seconds`: 60 by default, at most 3600, or 0 for at once. Before the first section, it applies
  to all tables.

Before the first section, `shared` lists the prefixes that belong to no tenant, as in the clients' `Tenants`.

A placeholder has one of these formats:

- `{id}`: integers, text, enums, `date`, and `uuid` in lower case with hyphens. SQLAlchemy's `Enum` stores
  names by default, so give `cached` `{plan.name}` where the mapping has `{plan}`.
- `{active:True/False}`: a boolean, with any two words. MySQL's `TINYINT(1)` counts as one.
- `{token:hex}`: `uuid`, `bytea` and `BINARY`.
- `{id:uuid}`: a UUID in `BINARY(16)` or `CHAR(32)`.
- `{created:date}`: the date of a timestamp, in UTC if it has a zone.
- `{email:lower}`: any type, in lower case.
- `{created:text}`: any type, as PostgreSQL prints it in UTC, also with MySQL.

MySQL's `JSON`, `SET`, `TIME`, `FLOAT` and `DOUBLE` cannot be placeholders.

`--check` names the columns whose collation ignores case. Use `{email:lower}` for those, and lower the
argument. The check also fails for `page:*`, `${id}` or `%s`, which are fixed text in templates and prefixes.
A running follower only warns of them.

The follower and `--check` report a schema that has the table, and is neither followed nor excluded. When a
followed schema is created, renamed or dropped, its tenant's entries of that table are flushed, which is
logged but not counted. After a gap, or when many schemas are migrated at once, the table is flushed for all
tenants.
"""

import re
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from dataclasses import field as attribute
from functools import cached_property
from itertools import product
from string import Formatter
from typing import Any, Final, NamedTuple

from cacheservice.client.keys.spelling import (
    FORMATS,
    KeyLayout,
    bounded,
    bounded_tag,
    quote_if_ambiguous,
    shorten,
    shorten_tag,
    spell_column,
)
from cacheservice.client.keys.tenants import MARK, MAX_TENANT_BYTES, Scope, Tenants
from cacheservice.errors import InvalidArgument
from cacheservice.keys import to_text
from cacheservice.limits import MAX_KEY_BYTES, MAX_TAG_BYTES
from cacheservice.tools.follow.schemas import Schemas, parse_schemas, schema_names

_OPTIONS: Final = (
    "keys",
    "tags",
    "tagged_prefixes",
    "tenant_column",
    "tenant_schemas",
    "exclude_schemas",
    "null",
    "gradual_flush_seconds",
)
_GRADUAL_FLUSH_SECONDS: Final = 60
_MAX_GRADUAL_FLUSH_SECONDS: Final = 3_600


class Field(NamedTuple):
    """A placeholder, `{column:format}`."""

    column: str
    format: str

    def render(self, value: str | None, null: str | None) -> set[str]:
        """Returns the spellings of a value, which all databases give in PostgreSQL's text form."""
        texts = spell_column(value, self.format)
        return texts | {null} if value is None and null is not None else texts


ANY_SCHEMA: Final = Field("", "")
"""The tenant of the templates of a table that stands for those of all tenants' schemas."""


@dataclass(frozen=True)
class Template:
    """A key or tag with placeholders."""

    literals: tuple[str, ...]
    """The text before, between and after the fields."""
    fields: tuple[Field, ...]
    is_tag: bool
    text: str = ""
    """As the mapping has it."""
    tenant: Field | str | None = None
    """The column that names the tenant of its entries, or that tenant."""

    @property
    def inputs(self) -> tuple[Field, ...]:
        """What it needs of a row."""
        return (self.tenant, *self.fields) if isinstance(self.tenant, Field) else self.fields

    @cached_property
    def prefix(self) -> str:
        """The beginning of all of its stored names."""
        start = self.literals[0]
        if self.is_tag or self.tenant is None:
            return start
        if isinstance(self.tenant, Field):
            return f"{start.partition(':')[0]}:{MARK}"
        return Scope(self.tenant).own(start)

    @property
    def max_bytes(self) -> int:
        return MAX_TAG_BYTES if self.is_tag else MAX_KEY_BYTES

    @cached_property
    def _layout(self) -> KeyLayout:
        return KeyLayout.of(self.literals)

    @cached_property
    def _plain_value(self) -> re.Pattern[str] | None:
        """Matches values that have one spelling, which nobody escapes. None if the template has none."""
        text = "".join(self.literals)
        if any(field.format for field in self.fields) or self._layout.literals != self.literals:
            return None
        pattern = f"(?!None$|.{{32}}$)[0-9A-Za-z{self._layout.escaped.sub('', '_-')}]+"
        return re.compile(pattern) if text.isascii() and text.isprintable() else None

    def render(self, row: Mapping[str, str | None], null: str | None) -> set[str]:
        """Returns the key or tag as it is, and as `cached`, the adapters and the Redis protocol spell it.

        For most rows these are the same. Raises KeyError for a missing column or tenant.
        """
        names = self._spellings(row, null)
        if self.tenant is not None:
            names = {
                each for scope in self._scopes(row) for name in names for each in self._stored(scope, name)
            }
        return {each for each in names if 0 < len(each.encode()) <= self.max_bytes}

    def _scopes(self, row: Mapping[str, str | None]) -> list[Scope]:
        if not isinstance(self.tenant, Field):
            return [Scope(self.tenant)]
        value = row[self.tenant.column]
        if not (value and all(names := self.tenant.render(value, None))):
            raise KeyError(self.tenant.column)  # Any tenant may have cached such a row.
        return [Scope(name) for name in names if len(name.encode()) <= MAX_TENANT_BYTES]

    def _stored(self, scope: Scope, name: str) -> set[str]:
        if self.is_tag:
            return {scope.tag(name)}
        return {stored := scope.own(name), shorten(stored, self.max_bytes)}  # Django shortens last.

    def _spellings(self, row: Mapping[str, str | None], null: str | None) -> set[str]:
        if plain := self._plain_value:
            name = self.literals[0]
            for index, field in enumerate(self.fields, 1):
                if not ((value := row[field.column]) and plain.fullmatch(value)):
                    break
                name += value + self.literals[index]
            else:
                if len(name) <= MAX_TAG_BYTES:
                    return {name}
        spellings = product(*[field.render(row[field.column], null) for field in self.fields])
        return {name for texts in spellings for name in self._names(row, texts)}

    def _names(self, row: Mapping[str, str | None], texts: tuple[str, ...]) -> set[str]:
        name, arguments = self.literals[0], []
        for field, text, literal in zip(self.fields, texts, self.literals[1:], strict=True):
            name += text + literal
            arguments.append(text if row[field.column] is None else quote_if_ambiguous(text))
        if self.is_tag:
            names = {name, shorten_tag(name), bounded_tag(name)}
        else:
            cached = bounded(self._layout.join(arguments))
            names = {name, cached, bounded(name), shorten(name), to_text(name.encode())}
            names.add(shorten(name, self.max_bytes))  # Django's.
        return names


@dataclass(frozen=True, eq=False)
class Table:
    """The mapping of one table."""

    schema: str
    name: str
    templates: tuple[Template, ...]
    tagged_prefixes: tuple[str, ...]
    """Prefixes of all keys whose entries carry this table's tags."""
    null: str | None
    """A text for NULL besides that of `cached`."""
    gradual_flush_seconds: int
    """The duration of a flush when no row is known to have changed. With 0 it is immediate."""
    shared: tuple[str, ...] = attribute(default=(), repr=False)
    schemas: Schemas | None = attribute(default=None, repr=False)
    """If given, this is no table of the database, but stands for those in all these schemas."""
    parent: Table | None = attribute(default=None, repr=False)
    """The one with `schemas`, if this is a tenant's table."""

    def __str__(self) -> str:
        return f"{self.schema}.{self.name}"

    @property
    def group(self) -> Table:
        """The table that stands for its whole section of the mapping."""
        return self.parent or self

    @property
    def is_matched(self) -> bool:
        """Whether a pattern has found it, so that it comes and goes with its tenant."""
        return bool(self.parent and self.parent.schemas and self.schema not in self.parent.schemas.named)

    def of_tenant(self, schema: str, tenant: str) -> Table:
        """Returns one of the tables that this one stands for."""
        own = tuple(replace(each, tenant=tenant) if each.tenant else each for each in self.templates)
        scope, prefixes = Scope(tenant, self.shared), self.tagged_prefixes
        if all(each.tenant for each in own if each.is_tag):  # Otherwise any tenant's entries may have a tag.
            prefixes = tuple(scope.key(each) if ":" in each else each for each in prefixes)
        return replace(
            self, schema=schema, templates=own, tagged_prefixes=prefixes, schemas=None, parent=self
        )

    @property
    def columns(self) -> set[str]:
        return {field.column for template in self.templates for field in template.inputs}

    @property
    def prefixes(self) -> set[str]:
        """Key prefixes that cover everything which the templates with placeholders can name."""
        keys = (each.prefix for each in self.templates if each.inputs and not each.is_tag)
        return {*keys, *self.tagged_prefixes}

    def prefixes_of(self, template: Template) -> tuple[str, ...]:
        return self.tagged_prefixes if template.is_tag else (template.prefix,)


def parse_mapping(text: str, default_schema: str = "public") -> list[Table]:
    """Parses a mapping in TOML. Raises ValueError, which names the field.

    Returns the tables that it names, and for each section with a pattern one that has `schemas`.
    """
    document = tomllib.loads(text)
    sections = document.pop("tables", None)
    seconds = document.pop("gradual_flush_seconds", _GRADUAL_FLUSH_SECONDS)
    excluded = schema_names("exclude_schemas", document.pop("exclude_schemas", []))
    shared = tuple(Tenants(shared=_texts(document, "shared", MAX_KEY_BYTES)).shared)
    document.pop("shared", None)
    if document or not sections or not isinstance(sections, dict):
        raise ValueError(
            "expected one or more sections [tables.NAME], and before them at most gradual_flush_seconds,"
            f" shared and exclude_schemas{''.join(f', but not {name!r}' for name in list(document)[:1])}"
        )
    tables: dict[str, Table] = {}
    for name, options in sections.items():
        try:
            plain = replace(_table(name, options, default_schema, seconds), shared=shared)
            mapped = _for_tenants(name, options, excluded, plain)
        except (ValueError, InvalidArgument) as error:
            raise ValueError(f"tables.{name}: {error}") from None
        for table in mapped:
            if tables.setdefault(str(table), table) is not table:
                raise ValueError(f"tables.{name}: {table} is mapped twice")
    if any(each.tenant for table in tables.values() for each in table.templates):
        for name, options in sections.items():
            for prefix in options.get("tagged_prefixes", ()):
                if prefix.partition(":")[2] and not prefix.startswith(shared):
                    raise ValueError(
                        f"tables.{name}: with tenants, tagged_prefixes must end at their namespace"
                    )
    return list(tables.values())


def _for_tenants(name: str, options: dict[str, Any], excluded: list[str], table: Table) -> list[Table]:
    """Gives the templates their tenant. Returns a table for each named schema, and one for all patterns."""
    column, followed = options.get("tenant_column"), options.get("tenant_schemas")
    if followed is None:
        if "exclude_schemas" in options:
            raise ValueError("exclude_schemas needs tenant_schemas")
        return [table if column is None else _with_tenant(table, _tenant_field(column), is_open=True)]
    if column is not None or "." in name:
        raise ValueError("give either tenant_column, or tenant_schemas and a table's name without a schema")
    schemas = parse_schemas(followed, options.get("exclude_schemas", excluded))
    group = _with_tenant(table, ANY_SCHEMA, is_open=bool(schemas.patterns))
    group = replace(group, schema="*", schemas=schemas)
    named = [group.of_tenant(schema, tenant) for schema, tenant in schemas.named.items()]
    return [*named, group] if schemas.patterns else named


def _tenant_field(column: object) -> Field:
    """Reads a column with or without braces."""
    if isinstance(column, str) and (found := re.fullmatch(r"\{([^{}]+)\}|([^{}%*]+)", column)):
        with suppress(ValueError):
            return _template(f"{{{found[1] or found[2]}}}", is_tag=True).fields[0]
    raise ValueError(
        'tenant_column must name one column, as in "org_id", or with one of the formats'
        f' {", ".join(FORMATS)}, as in "org_id:uuid", not {column!r}'
    )


def _with_tenant(table: Table, tenant: Field, *, is_open: bool) -> Table:
    """`is_open` says that the tenants are not all known, so that a flush cannot name their tags."""
    shared = table.shared
    for each in table.templates:
        start = each.literals[0]
        if any(prefix != start and prefix.startswith(start) for prefix in shared if each.fields):
            raise ValueError(f"the fixed text of {each.text!r} must tell whether it is shared")
        if not (each.is_tag or ":" in start or start.startswith(shared)):
            raise ValueError(f"with tenants, {each.text!r} must begin with its namespace and a colon")
    own = tuple(t if t.literals[0].startswith(shared) else replace(t, tenant=tenant) for t in table.templates)
    if is_open and any(each.is_tag and each.inputs for each in own) and not table.tagged_prefixes:
        raise ValueError("tagged_prefixes must list the prefixes of the keys that carry these tags")
    return replace(table, templates=own)


def _table(name: str, options: Any, default_schema: str, default_seconds: object) -> Table:
    if isinstance(options, dict) and "shared" in options:
        raise ValueError("shared applies to all tables, so it must stand before the first section")
    if not isinstance(options, dict) or options.keys() - _OPTIONS:
        raise ValueError(f'the options are {", ".join(_OPTIONS)}; a schema is given as [tables."shop.users"]')
    keys = [_template(text, is_tag=False) for text in _texts(options, "keys", MAX_KEY_BYTES)]
    tags = [_template(text, is_tag=True) for text in _texts(options, "tags", MAX_TAG_BYTES)]
    prefixes = _texts(options, "tagged_prefixes", MAX_KEY_BYTES)
    if not keys and not tags:
        raise ValueError("keys or tags are required")
    if any(tag.fields for tag in tags) and not prefixes:
        raise ValueError("tagged_prefixes must list the prefixes of the keys that carry these tags")
    if not isinstance(options.get("null", ""), str):
        raise ValueError("null must be a string")
    seconds = options.get("gradual_flush_seconds", default_seconds)
    if type(seconds) is not int or not 0 <= seconds <= _MAX_GRADUAL_FLUSH_SECONDS:
        raise ValueError(f"gradual_flush_seconds must be an integer from 0 to {_MAX_GRADUAL_FLUSH_SECONDS}")
    schema, _, name = name.rpartition(".")
    if not ((schema := schema or default_schema) or "tenant_schemas" in options):
        raise ValueError(f'the URL names no database, so write [tables."DATABASE.{name}"]')
    return Table(schema, name, (*keys, *tags), tuple(prefixes), options.get("null"), seconds)


def _texts(options: dict[str, Any], name: str, max_bytes: int) -> list[str]:
    texts = options.get(name, [])
    if isinstance(texts, list) and all(
        isinstance(t, str) and 0 < len(t.encode()) <= max_bytes for t in texts
    ):
        return texts
    raise ValueError(f"{name} must be a list of strings of 1 to {max_bytes} bytes")


def _template(text: str, *, is_tag: bool) -> Template:
    literals, fields = [""], []
    for literal, column, spec, conversion in Formatter().parse(text):
        literals[-1] += literal
        if column is None:
            continue
        field = Field(column, spec or "")
        if not column or conversion or not (field.format in ("", *FORMATS) or field.format.count("/") == 1):
            formats = ", ".join(FORMATS)
            raise ValueError(f"{text!r}: expected {{column}} or {{column:FORMAT}}, with {formats} or YES/NO")
        fields.append(field)
        literals.append("")
    if not is_tag and not literals[0].strip("{"):
        raise ValueError(f"{text!r} must begin with fixed text, the prefix that is invalidated after a gap")
    return Template(tuple(literals), tuple(fields), is_tag, text)
