"""What a flush of a table covers: the keys that its templates can spell with its columns' types. No I/O."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

from cacheservice import key_filters
from cacheservice.client.keys.spelling import MAX_SPELLED_BYTES, KeyLayout
from cacheservice.key_filters import MAX_FIELDS, Shape, with_shapes
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.tools.follow.kinds import ColumnKind, Kinds, spellings
from cacheservice.tools.follow.mapping import Field, Table, Template

_MAX_WORDS_BYTES: Final = 512
"""More labels of an enum are not listed."""
_LONGEST: Final = {"integer": 22, "uuid": 44, "uuid_hex": 32, "date": 32, "timestamp": 64}
"""The bytes of a value of each type that has a bound, with room for escapes."""
_SHORTENED: Final[Shape] = (key_filters.Field(("shortened",), (), ""),)


class Coverage:
    """Remembers all types that a column has had: after a migration, the cache has keys of the old one.

    The tables of all tenants' schemas count as one.
    """

    def __init__(self) -> None:
        self._latest: Kinds = {}
        self._types: defaultdict[tuple[Table, Field], set[str]] = defaultdict(set)
        self._words: defaultdict[tuple[Table, Field], set[str]] = defaultdict(set)

    def learn(self, kinds: Kinds) -> None:
        if kinds is self._latest:
            return
        known, self._latest = self._latest, kinds
        for table, columns in kinds.items():
            if columns is known.get(table):
                continue
            for field in {field for each in table.templates for field in each.fields}:
                if field.column in columns:
                    self._learn(table.group, field, columns[field.column])

    def _learn(self, table: Table, field: Field, column: ColumnKind) -> None:
        types, words = self._types[table, field], self._words[table, field]
        type_name, labels, nulls = spellings(column, field.format, table.null)
        words |= labels
        if type_name:
            types.add(type_name)
        if sum(len(each.encode()) for each in words) > _MAX_WORDS_BYTES:
            types.add("text" if any(":" in each for each in words) else "segment")
            words.clear()
        words |= nulls

    def patterns(self, prefixes: Mapping[Table, Collection[str]]) -> set[str]:
        """Returns the patterns for what each table's rows can name under these of its prefixes."""
        whole = {each for table, some in prefixes.items() for each in table.tagged_prefixes if each in some}
        shapes: defaultdict[str, set[Shape]] = defaultdict(set)
        for table, some in prefixes.items():
            for template in table.templates:
                if template.inputs and not template.is_tag and template.prefix in some:
                    start = _after_prefix(template)
                    shapes[template.prefix].update((*start, *rest) for rest in self._shapes(table, template))
        whole.update(prefix for prefix, each in shapes.items() if any(map(_is_anything, each)))
        filtered = [prefix for prefix in shapes if not prefix.startswith(tuple(whole))]
        return whole.union(*(_packed(prefix, sorted(shapes[prefix], key=tuple)) for prefix in filtered))

    def _shapes(self, table: Table, template: Template) -> Iterator[Shape]:
        fields = [self._values(table.group, field) for field in template.fields]
        for literals in {template.literals, KeyLayout.of(template.literals).literals}:
            yield tuple(
                key_filters.Field(*each, text) for each, text in zip(fields, literals[1:], strict=True)
            )
        longest = len("".join(template.literals).encode()) + sum(_longest(*each) for each in fields)
        if longest > MAX_SPELLED_BYTES // 2:
            yield _SHORTENED

    def _values(self, table: Table, field: Field) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Returns types and words. A column that has never been seen is taken to hold no colon."""
        if (table, field) not in self._types:
            return ("segment",), ()
        types, words = self._types[table, field], self._words[table, field]
        return (("text",), ()) if "text" in types else (tuple(sorted(types)), tuple(sorted(words)))


def _after_prefix(template: Template) -> Shape:
    """Returns any tenant and the rest of the fixed text, if a column names the tenant."""
    if not isinstance(template.tenant, Field):
        return ()
    return (key_filters.Field(("segment",), (), ":" + template.literals[0].partition(":")[2]),)


def _longest(types: Iterable[str], words: Iterable[str]) -> int:
    sizes = [_LONGEST.get(each, MAX_SPELLED_BYTES) for each in types]
    return max([0, *sizes, *(3 * len(each.encode()) for each in words)])


def _is_anything(shape: Shape) -> bool:
    return len(shape) == 1 and "text" in shape[0].types and not shape[0].literal


def _packed(prefix: str, shapes: list[Shape]) -> set[str]:
    """Returns few patterns, since a cluster has room for few gradual flushes."""
    pattern = with_shapes(prefix, shapes)
    if len(pattern.encode()) <= MAX_KEY_BYTES and sum(map(len, shapes)) <= MAX_FIELDS:
        return {pattern}
    if len(shapes) > 1:
        return _packed(prefix, shapes[: len(shapes) // 2]) | _packed(prefix, shapes[len(shapes) // 2 :])
    return {prefix}  # A template of several KiB.
