"""Which schemas have a table for a tenant, and what that tenant is called. No I/O."""

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cached_property
from typing import Final

from cacheservice.client.keys.tenants import MAX_TENANT_BYTES

_FOREIGN: Final = re.compile(r"\.[*+]|[%?{}\[\]<>^|\\,]|\$$")
"""Signs of SQL's LIKE, a regular expression, a template or a list."""


@dataclass(frozen=True)
class Schemas:
    """The options `tenant_schemas` and `exclude_schemas`."""

    named: dict[str, str]
    """Tenants by schema."""
    patterns: dict[str, str]
    """Tenants by pattern. What its * stands for replaces that of the tenant."""
    excluded: tuple[str, ...]

    def tenant_of(self, schema: str) -> str | None:
        """Returns None if it is not followed. A name goes before an exclusion, and that before a pattern."""
        if schema in self.named or self.excludes(schema):
            return self.named.get(schema)
        tenants = (_translated(schema, *each) for each in self.patterns.items())
        return next((each for each in tenants if each and len(each.encode()) <= MAX_TENANT_BYTES), None)

    def excludes(self, schema: str) -> bool:
        return schema in self._excluded_names or any(fnmatchcase(schema, p) for p in self._excluded_patterns)

    def excludes_tenant(self, tenant: str) -> bool:
        schemas = (_translated(tenant, name, pattern) for pattern, name in self.patterns.items())
        return any(map(self.excludes, filter(None, [tenant, *schemas])))

    @cached_property
    def _excluded_names(self) -> frozenset[str]:
        return frozenset(self.excluded)

    @cached_property
    def _excluded_patterns(self) -> list[str]:
        return [each for each in self.excluded if "*" in each]


def parse_schemas(followed: object, excluded: object) -> Schemas:
    """Raises ValueError, which names the option."""
    if isinstance(followed, dict):
        tenants = dict(zip(schema_names("tenant_schemas", list(followed)), followed.values(), strict=True))
    else:
        tenants = {each: "*" if "*" in each else each for each in schema_names("tenant_schemas", followed)}
    if not tenants:
        raise ValueError('tenant_schemas must name a schema, or a pattern such as "tenant_*"')
    for schema, tenant in tenants.items():
        if type(tenant) is int:
            tenant = tenants[schema] = str(tenant)
        if not (isinstance(tenant, str) and 0 < len(tenant.encode()) <= MAX_TENANT_BYTES):
            raise ValueError(
                f"tenant_schemas must give the name of a tenant for {schema!r},"
                f" of 1 to {MAX_TENANT_BYTES} bytes"
            )
        if "*" in schema and (schema.count("*"), tenant.count("*")) != (1, 1):
            raise ValueError(f"tenant_schemas: {schema!r} and its tenant {tenant!r} must each have one *")
    return Schemas(
        {schema: tenant for schema, tenant in tenants.items() if "*" not in schema},
        {schema: tenant for schema, tenant in tenants.items() if "*" in schema},
        tuple(schema_names("exclude_schemas", excluded)),
    )


def schema_names(option: str, given: object) -> list[str]:
    """Returns the names and patterns of an option, which is one of them or a list. Raises ValueError."""
    names = [given] if isinstance(given, str) else given
    if not (isinstance(names, list) and all(isinstance(each, str) and each.isprintable() for each in names)):
        raise ValueError(f'{option} must be a list of schemas, or of patterns such as "tenant_*"')
    for name in names:
        if not name or _FOREIGN.search(name):
            raise ValueError(
                f'{option}: {name!r} is neither a schema\'s name, nor a pattern with * such as "tenant_*"'
            )
    return names


def _translated(text: str, pattern: str, result: str) -> str | None:
    """Returns `result` with what the pattern's * stands for in the text; None if that does not match."""
    start, _, end = pattern.partition("*")
    if len(text) >= len(pattern) and text.startswith(start) and text.endswith(end):
        return result.replace("*", text[len(start) : len(text) - len(end)])
    return None
