"""The benchmark `operations` leaves out no method of the clients, and notices calls that do no work."""

from __future__ import annotations

import inspect

import pytest

from benchmarks.client.operation_rows import ROWS, VALUE, WITHOUT_ROW
from cacheservice import client

CLASSES = {
    "": (client.Client, client.SyncClient),
    "hash.": (client.Hash, client.SyncHash),
    "list.": (client.ValueList, client.SyncValueList),
    "unsorted_set.": (client.UnsortedSet, client.SyncUnsortedSet),
    "sorted_set.": (client.SortedSet, client.SyncSortedSet),
    "lock.": (client.Lock, client.SyncLock),
}


def test_every_public_method_has_a_row_or_a_reason_to_have_none() -> None:
    public = {
        prefix + name
        for prefix, classes in CLASSES.items()
        for each in classes
        for name, _ in inspect.getmembers(each, callable)
        if not name.startswith("_")
    }
    excused = {name for names in WITHOUT_ROW.values() for name in names.split()}

    assert public - excused == {row.name.partition(",")[0] for row in ROWS}


@pytest.mark.parametrize(
    ("name", "result"),
    [
        ("get", None),
        ("delete", False),
        ("delete_many", 99),
        ("get_many", {"key": VALUE}),
        ("get_many", [VALUE] * 99 + [None]),
        ("set, if absent", client.SetResult(False, 1, 1)),
        ("list.pop", client.Popped(True, 1, 0, 1, [])),
        ("hash.remove", client.MembersWrite(True, 1, 20, 1, 0, 0, 0)),
        ("sorted_set.entries", [("member", None)] * 10),
    ],
)
def test_a_call_that_misses_or_changes_nothing_does_not_count(name: str, result: object) -> None:
    [row] = [row for row in ROWS if row.name == name]

    assert not row.has_worked(result)
