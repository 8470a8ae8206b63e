"""The benchmark `features` leaves out no method, notices calls that do no work, and ranks its rows."""

import inspect

import pytest

from benchmarks.features import measure, python, table
from benchmarks.features.python_rows import ROWS, WITHOUT_ROW, named
from benchmarks.features.rows import VALUE
from benchmarks.harness.turns import Turn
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
        ("get", VALUE[1:]),
        ("delete", False),
        ("delete_many", 99),
        ("get_many", {"key": VALUE}),
        ("get_many", [VALUE] * 99 + [None]),
        ("set, if absent", client.SetResult(False, 1, 1)),
        ("list.pop", client.Popped(True, 1, 0, 1, [])),
        ("hash.remove", client.MembersWrite(True, 1, 20, 1, 0, 0, 0)),
        ("sorted_set.entries", [("member", None)] * 10),
        ("invalidate_tag", client.Invalidated(1_999, ())),
    ],
)
def test_a_call_that_misses_or_changes_nothing_does_not_count(name: str, result: object) -> None:
    [row] = named(name)

    assert not python.has_worked(result, row.items_at(row.size.small))


def test_only_the_inputs_of_long_calls_are_scaled():
    rows = named("get_many; get_many, large")

    assert [row.scaled(6).size.small for row in rows] == [100, 30_000]


def result(name, *microseconds):
    """Takes our time and the peer's for the small input, and then those for the large one."""
    return measure.result("python", *named(name), *([Turn(1e6 / each, 0, 1)] for each in microseconds))


def printed_rows(capsys):
    lines = capsys.readouterr().out.splitlines()
    return [line.strip("| ").split(" | ") for line in lines if line.startswith("| python")]


def test_rows_come_worst_first_and_steep_growth_is_marked(capsys):
    table.print_results(
        [result("get", 20, 10, 20, 10), result("scan", 10, 10, 140, 10), result("set", 40, 10, 480, 480)]
    )

    *rows, small, large = printed_rows(capsys)
    assert [(row[1], row[4], row[7], row[-1]) for row in rows] == [
        ("scan", "1.0", "14", "14 (!)"),
        ("set", "4.0", "1.0", "12"),
        ("get", "2.0", "2.0", "1.0"),
    ]
    assert [row[-2] for row in rows] == ["1.0", "48", "1.0"]
    assert small == ["python", "small", "3", "2.0", "2.0", "4.0", "set"]
    assert large == ["python", "large", "3", "3.0", "2.0", "14", "scan", "1"]


def test_a_saved_table_is_compared_with_a_later_one(tmp_path, capsys):
    table.save([result("set, if absent", 80, 10, 80, 10)], tmp_path / "before.csv")

    table.print_results([result("set, if absent", 20, 10, 40, 10)], table.load(tmp_path / "before.csv"))

    row, small, _ = printed_rows(capsys)
    assert (row[4], row[7], row[-1]) == ("8.0 → 2.0", "8.0 → 4.0", "1.0 → 2.0")
    assert small[3] == "8.0 → 2.0"
