"""Samples the entries under the mapped prefixes, and finds those that no row could invalidate."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final
from urllib.parse import unquote

from cacheservice.client import Client
from cacheservice.client.keys.spelling import KeyLayout
from cacheservice.client.keys.tenants import MARK, caller_key, caller_tag
from cacheservice.errors import PermissionDenied, format_key
from cacheservice.key_filters import FIELD_TYPES
from cacheservice.tools.follow.kinds import ANYTHING, ColumnKind, Kinds, by_group, spellings
from cacheservice.tools.follow.mapping import Template
from cacheservice.tools.follow.problems import Problem
from cacheservice.tools.follow.sampler import CHECKED_PAGES, take_sample

_TAGGED_KEYS: Final = 500
"""Keys under each prefix whose tags are read."""
_EXAMPLES: Final = 5

_UNDECLARED: Final = r"'-?[0-9.]+'|[A-Z]\w*\(([A-Z][A-Z0-9_]*|'.*')\)|(UUID|Decimal|date)\([-.0-9a-f]+\)"
"""How `cached` spells arguments without a declared type. A text column could hold that, but hardly does."""
_SHORTENED: Final = re.compile(r"#[0-9a-f]{64}\Z")


class Reach:
    """The keys and tags that the rows of the mapped tables can name."""

    def __init__(self, tables: Kinds) -> None:
        self._patterns: list[tuple[Template, re.Pattern[str]]] = []
        for table, columns in tables.items():
            for template in table.templates:
                for literals in {template.literals, KeyLayout.of(template.literals).literals}:
                    self._patterns.append((template, pattern_of(template, literals, columns, table.null)))

    def includes(self, key: str, tags: Iterable[str]) -> bool:
        """Whether some row would invalidate the entry."""
        return self._names(key, is_tag=False) or any(self._names(tag, is_tag=True) for tag in tags)

    def resembles(self, key: str, tags: Iterable[str]) -> bool:
        """Whether the key or a tag begins like a template, so that the entry was meant to be included."""
        return any(
            _as_named(template, name).startswith(template.literals[0])
            for template, _ in self._patterns
            if template.fields and template.literals[0]
            for name in (tags if template.is_tag else [key])
        )

    def _names(self, name: str, *, is_tag: bool) -> bool:
        if _SHORTENED.search(name):
            return True
        return any(
            pattern.fullmatch(text)
            for template, pattern in self._patterns
            if template.is_tag == is_tag
            for named in [_as_named(template, name)]
            for text in {named, named.strip("'") if is_tag else unquote(named)}
        )


def _as_named(template: Template, stored: str) -> str:
    """Returns a key or tag without its tenant, if the template has one."""
    return stored if template.tenant is None else (caller_tag if template.is_tag else caller_key)(stored)


def pattern_of(
    template: Template, literals: Sequence[str], columns: Mapping[str, ColumnKind], null: str | None
) -> re.Pattern[str]:
    pattern = re.escape(literals[0])
    for field, literal in zip(template.fields, literals[1:], strict=True):
        type_name, labels, nulls = spellings(columns.get(field.column, ANYTHING), field.format, null)
        choices, end = [*map(re.escape, labels | nulls)], re.escape(literal) or r"\Z"
        if type_name:
            choices.append(f"(?!({_UNDECLARED}){end}).*" if type_name == "text" else FIELD_TYPES[type_name])
        pattern += f"({'|'.join(choices)}){re.escape(literal)}"
    return re.compile(pattern, re.DOTALL)


async def sample_entries(cache: Client, tables: Kinds) -> list[Problem]:
    """Reads keys and tags, but no values."""
    tables = by_group(tables)
    reach, problems, notes = Reach(tables), list[str](), list[str]()
    prefixes = {prefix for table in tables for prefix in table.prefixes}
    named = tuple(each.literals[0] for table in tables for each in table.templates if not each.is_tag)
    has_tags = any(each.is_tag for table in tables for each in table.templates)
    for prefix in sorted(prefixes):
        entries = await _sample(cache, prefix, lambda key: has_tags and not reach.includes(key, ()), notes)
        if prefix.endswith(MARK):  # It has all keys that tenants have in the namespace.
            entries = {key: tags for key, tags in entries.items() if caller_key(key).startswith(named)}
        elif not any(each.tenant for table in tables if prefix in table.prefixes for each in table.templates):
            # tenant_keys.py has better advice for tenants' entries that a shared tag does not reach.
            entries = {key: tags for key, tags in entries.items() if caller_key(key) == key}
        longer = tuple(other for other in prefixes if other != prefix and other.startswith(prefix))
        missed = [
            key for key, tags in entries.items() if not (key.startswith(longer) or reach.includes(key, tags))
        ]
        meant = {key for key in missed if reach.resembles(key, entries[key])}
        heading = f"of {len(entries):,} sampled entries under {prefix!r}"
        if meant:
            problems.append(
                f"no row can invalidate {len(meant):,} {heading}, such as {_shown(meant, entries)}. Give"
                " `cached` the mapping's template and annotate its parameters, or map these keys too, or move"
                " them to another prefix. Then delete these entries"
            )
        if others := set(missed) - meant:
            notes.append(
                f"no row can invalidate {len(others):,} {heading}, which have none of the mapped tags,"
                f" such as {_shown(others, entries)}"
            )
    return [*map(Problem, problems), *(Problem(text, is_note=True) for text in notes)]


async def _sample(
    cache: Client, prefix: str, needs_tags: Callable[[str], bool], notes: list[str]
) -> dict[str, tuple[str, ...]]:
    """Returns tags by key. Leaves out the keys whose tags are needed, and were not read."""
    entries: dict[str, tuple[str, ...]] = {}
    token, tagged, unreachable = "", _TAGGED_KEYS, set[str]()
    try:
        for _ in range(CHECKED_PAGES):
            sample = await take_sample(cache, prefix, "*", token, needs_tags, tagged)
            entries |= {key: () for key in sample.keys if not needs_tags(key)} | sample.tags
            token, tagged = sample.next_token, tagged - len(sample.tags)
            unreachable.update(sample.unreachable)
            if not (token and tagged):
                break
        if token and len(entries) < _TAGGED_KEYS:
            notes.append(f"only {len(entries):,} keys under {prefix!r} were sampled, among many others")
    except PermissionDenied:
        notes.append(f"the keys under {prefix!r} were not sampled, which needs the right to read them")
    if unreachable:
        notes.append(f"the keys under {prefix!r} on {', '.join(sorted(unreachable))} were not sampled")
    return entries


def _shown(keys: Iterable[str], tags: Mapping[str, Sequence[str]]) -> str:
    return ", ".join(
        format_key(key) + (f" (tagged {', '.join(map(format_key, tags[key]))})" if tags[key] else "")
        for key in sorted(keys)[:_EXAMPLES]
    )
