"""The tables that a feed follows, while the schemas of tenants come and go. No I/O."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from cacheservice.tools.follow.mapping import Table
from cacheservice.tools.follow.problems import Problem

_EXAMPLES: Final = 5


class Roster:
    """`fold` gives the same text for all spellings of a name that the database takes for one."""

    def __init__(self, mapped: Sequence[Table], fold: Callable[[str], str] = str) -> None:
        self.groups = list(dict.fromkeys(table.group for table in mapped if table.group.schemas))
        """For each section with `tenant_schemas`, the table that stands for all tenants."""
        self.tables = self._named = [table for table in mapped if not table.schemas]
        self._fold = fold
        self._places = {(fold(table.schema), fold(table.name)) for table in self._named}
        self._matched: dict[Table, dict[str, Table]] = {group: {} for group in self.groups}
        self._problems: dict[Table, list[Problem]] = {}

    @property
    def problems(self) -> list[Problem]:
        return [problem for each in self._problems.values() for problem in each]

    def update(self, group: Table, found: Mapping[str, bool]) -> None:
        """Takes the schemas that have something of the group's name, each with whether that is a table."""
        assert group.schemas
        old, matched, strays = self._matched[group], dict[str, Table](), list[str]()
        for schema, is_table in found.items():
            if (self._fold(schema), self._fold(group.name)) in self._places:
                continue
            if schema in old:
                matched[schema] = old[schema]
            elif tenant := group.schemas.tenant_of(schema):
                matched[schema] = group.of_tenant(schema, tenant)
            elif is_table and not group.schemas.excludes(schema):
                strays.append(schema)
        self._matched[group] = matched
        self.tables = [*self._named, *(table for each in self._matched.values() for table in each.values())]
        self._problems[group] = [_stray_problem(group, strays)] if strays else []
        if not (matched or strays or group.schemas.named):
            text = f"no schema that matches tenant_schemas has the table {group.name} yet"
            self._problems[group].append(Problem(text, is_note=True))


def _stray_problem(group: Table, schemas: list[str]) -> Problem:
    shown = ", ".join(map(repr, sorted(schemas)[:_EXAMPLES]))
    more = f" and {len(schemas) - _EXAMPLES:,} more" if len(schemas) > _EXAMPLES else ""
    return Problem(
        f"the table {group.name} is not followed in {shown}{more}, so changes there invalidate nothing. In"
        f' [tables.{group.name}], add each schema to tenant_schemas, which also takes "*" or "tenant_*",'
        " or to exclude_schemas"
    )
