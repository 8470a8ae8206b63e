"""What `stats` says about calls that run without the cache."""

from collections.abc import Sequence
from typing import Final

from cacheservice.cli.terminal.tables import build_table, console_for_tables
from cacheservice.explain.uncached import UncachedCalls

ROWS: Final = 10
_COLUMNS: Final = ("namespace", "uncached calls", "reason", "remedy")


def print_uncached(found: Sequence[UncachedCalls]) -> None:
    if not found:
        return
    rows = [(each.namespace or "(none)", each.calls, each.text, each.remedy) for each in found[:ROWS]]
    table = build_table(_COLUMNS, rows)
    for column in table.columns[-2:]:
        column.no_wrap = False  # A terminal would cut off the sentences, and the namespace.
    print()
    console_for_tables().print(table)
