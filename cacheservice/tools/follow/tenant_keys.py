"""Finds tenants' entries that the mapping is meant for, but cannot name.

That is so if a template has no tenant, or if the mapping spells tenants differently than the services do.
Tenants may also have left, or live in another database. So a spelling is doubted only as long as no sampled
tenant has fitted, and only if the column cannot hold the tenant, or a followed schema's name contains it.
A tenant that differs from a followed one only in case or punctuation is always doubted.

Each sample continues where the last has ended, except after a finding: that page is read again until the
finding is gone.

The follower samples a bounded number of keys every five seconds, so rare ones in a large cache take longer to
find. Without the right to read a namespace, it takes no samples there.
"""

import asyncio
import re
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from urllib.parse import unquote

from cacheservice.client import Client
from cacheservice.client.keys.spelling import KeyLayout
from cacheservice.client.keys.tenants import MARK, caller_key, caller_tag
from cacheservice.errors import CacheServiceError, PermissionDenied, format_key
from cacheservice.tools.follow.kinds import ColumnKind, Kinds, by_group
from cacheservice.tools.follow.mapping import ANY_SCHEMA, Field, Table, Template
from cacheservice.tools.follow.problems import Problem
from cacheservice.tools.follow.sample import pattern_of
from cacheservice.tools.follow.sampler import CHECKED_PAGES, take_sample

_PREFIXES_PER_ROUND: Final = 16
_TAGGED_KEYS: Final = 5
"""Keys of a page whose tags are read, which takes a call for each."""


class _Rule(NamedTuple):
    """A template, and the names that it can spell apart from their tenant."""

    table: Table
    template: Template
    patterns: list[re.Pattern[str]]
    tenants: re.Pattern[str] | frozenset[str] | None
    """The tenants that it can name."""
    schemas: str
    """The names of the followed ones, as `_letters`."""
    lookalikes: frozenset[str]
    """Their tenants, as `_letters`."""

    def spells(self, name: str) -> bool:
        return any(each.fullmatch(text) for each in self.patterns for text in (name, unquote(name)))

    def has_tenant(self, tenant: str) -> bool:
        if isinstance(self.tenants, re.Pattern):
            return bool(self.tenants.fullmatch(tenant))
        return tenant in (self.tenants or ())

    def is_meant_for(self, tenant: str) -> bool:
        if self.template.tenant != ANY_SCHEMA or not self.table.schemas:
            return True
        is_similar = (letters := _letters(tenant)) in self.lookalikes or letters in self.schemas
        return is_similar and not self.table.schemas.excludes_tenant(tenant)


@dataclass
class _Place:
    """The progress of the samples under one prefix."""

    token: str = ""
    findings: dict[tuple[Table, str], Problem] = field(default_factory=dict)
    """By group and template."""


class TenantKeys:
    def __init__(self, cache: Client) -> None:
        self._cache = cache
        self._kinds: Kinds | None = None
        self._rules: list[_Rule] = []
        self._places: dict[str, _Place] = {}
        self._turns: deque[str] = deque()
        self._fitting: set[Table] = set()
        """The groups that have named a sampled tenant."""

    @property
    def problems(self) -> list[Problem]:
        return list({k: v for each in self._places.values() for k, v in each.findings.items()}.values())

    async def sample(self, kinds: Kinds) -> list[Problem]:
        """Takes one sample under some of the prefixes, and returns all findings that still hold."""
        self._learn(kinds)
        for _ in range(min(len(self._turns), _PREFIXES_PER_ROUND)):
            self._turns.rotate(-1)
            with suppress(CacheServiceError):  # The follower's own calls report a cache that is down.
                await self._sample(self._turns[-1])
        return self.problems

    async def check(self, kinds: Kinds) -> list[Problem]:
        """Takes several samples under each prefix. Raises if the cache fails."""
        self._learn(kinds)
        for prefix, place in self._places.items():
            for _ in range(CHECKED_PAGES):
                await self._sample(prefix)
                if place.findings or not place.token:
                    break
        return self.problems

    def _learn(self, kinds: Kinds) -> None:
        if kinds is self._kinds:
            return
        self._kinds, self._rules = kinds, list(_rules(kinds))
        starts = {start for each in self._rules for start in _starts(each)}
        prefixes = {f"{each.partition(':')[0]}:{MARK}" if ":" in each else each for each in starts}
        self._places = {prefix: self._places.get(prefix, _Place()) for prefix in sorted(prefixes)}
        if prefixes != set(self._turns):
            self._turns = deque(self._places)

    async def _sample(self, prefix: str) -> None:
        place = self._places[prefix]
        starts = tuple(start for each in self._rules if each.template.is_tag for start in _starts(each))

        def may_have_tag(key: str) -> bool:
            return caller_key(key) != key and caller_key(key).startswith(starts)

        try:
            page = await take_sample(
                self._cache, prefix, f"*{MARK}*", place.token, may_have_tag, _TAGGED_KEYS
            )
        except PermissionDenied:
            self._places[prefix].findings = {}
            return
        names = [(key, False) for key in page.keys if caller_key(key) != key]
        names += [(tag, True) for tags in page.tags.values() for tag in tags if caller_tag(tag) != tag]
        missed = [found for name, is_tag in names for found in self._missed(name, is_tag=is_tag)]
        findings = {}
        for rule, name in missed:
            is_lookalike = _letters(_tenant_of(name, is_tag=rule.template.is_tag)) in rule.lookalikes
            if rule.template.tenant is None or is_lookalike or rule.table not in self._fitting:
                subject = rule.table, rule.template.text
                if subject not in findings:  # Another example is no new problem for the log.
                    findings[subject] = place.findings.get(subject) or _problem(rule, name)
        place.findings = findings
        if not findings:
            place.token = page.next_token

    def _missed(self, stored: str, *, is_tag: bool) -> list[tuple[_Rule, str]]:
        """Returns the rules that are meant for a tenant's key or tag, unless one of them can name it."""
        rules = [each for each in self._rules if each.template.is_tag == is_tag]
        if any(MARK in each.template.text and each.spells(stored) for each in rules):
            return []
        name, tenant = (caller_tag if is_tag else caller_key)(stored), _tenant_of(stored, is_tag=is_tag)
        meant = [each for each in rules if each.spells(name)]
        if fitting := {each.table for each in meant if each.has_tenant(tenant)}:
            self._fitting |= fitting
            return []
        meant = [each for each in meant if each.template.tenant] or meant
        return [(each, stored) for each in meant if each.is_meant_for(tenant)]


class KeyWatch:
    """Takes the samples of a running follower in a thread, which holds up no invalidation."""

    def __init__(self, cache: Client) -> None:
        self.problems: list[Problem] = []
        self.rounds = 0
        self._cache = cache
        self._keys = TenantKeys(cache)
        self._runner = asyncio.Runner()
        self._thread = ThreadPoolExecutor(1)
        self._running: Future[list[Problem]] | None = None
        self._due = 0.0

    def close(self) -> None:
        self._thread.submit(lambda: self._runner.run(self._cache.close()))
        self._thread.submit(self._runner.close)
        self._thread.shutdown()

    def poll(self, kinds: Kinds, interval: float) -> None:
        """Updates `problems`, and begins a round of samples if the last began `interval` seconds ago."""
        if self._running and self._running.done():
            self.problems, self._running = self._running.result(), None
            self.rounds += 1
        if not self._running and time.monotonic() >= self._due:
            self._due = time.monotonic() + interval
            self._running = self._thread.submit(lambda: self._runner.run(self._keys.sample(kinds)))


def _rules(kinds: Kinds) -> Iterator[_Rule]:
    members: defaultdict[Table, list[Table]] = defaultdict(list)
    for table in kinds:
        members[table.group].append(table)
    for table, columns in by_group(kinds).items():
        tenants = frozenset(
            t.tenant for each in members[table] for t in each.templates if type(t.tenant) is str
        )
        schemas = " ".join(_letters(each.schema) for each in members[table])
        lookalikes = frozenset(map(_letters, tenants))
        for template in table.templates:
            layouts = {template.literals, KeyLayout.of(template.literals).literals}
            patterns = [pattern_of(template, literals, columns, table.null) for literals in layouts]
            yield _Rule(table, template, patterns, _tenants(template, columns, tenants), schemas, lookalikes)


def _letters(name: str) -> str:
    return "".join(filter(str.isalnum, name.casefold()))


def _tenants(
    template: Template, columns: Mapping[str, ColumnKind], of_schemas: frozenset[str]
) -> re.Pattern[str] | frozenset[str] | None:
    if template.tenant == ANY_SCHEMA:
        return of_schemas
    if isinstance(template.tenant, Field):
        return pattern_of(Template(("", ""), (template.tenant,), is_tag=True), ("", ""), columns, None)
    return None


def _starts(rule: _Rule) -> tuple[str, ...]:
    """Returns how the rule's keys begin for their callers."""
    return rule.table.tagged_prefixes if rule.template.is_tag else rule.template.literals[:1]


def _tenant_of(stored: str, *, is_tag: bool) -> str:
    if is_tag or ":" not in stored:
        return unquote(stored.rpartition(MARK)[2])
    return unquote(stored.split(":", 2)[1].removeprefix(MARK))


def _problem(rule: _Rule, name: str) -> Problem:
    table, template = rule.table, rule.template
    if template.tenant == ANY_SCHEMA:
        advice = "no followed schema has that tenant. Let tenant_schemas name the tenants as your services do"
    elif isinstance(template.tenant, Field):
        advice = (
            f"{template.tenant.column} cannot hold that tenant. Give tenant_column another column or format"
        )
    elif template.literals[0].startswith(table.shared):
        advice = "the mapping has it as shared. Give shared the same prefixes as in your services"
    else:
        advice = "the mapping has it without tenants. Give the table tenant_column or tenant_schemas"
    kind = "tag" if template.is_tag else "key"
    subject = f"a tenant's {kind} {format_key(name)} of {template.text!r}"
    return Problem(f"no row of {table} can invalidate {subject}: {advice}")
