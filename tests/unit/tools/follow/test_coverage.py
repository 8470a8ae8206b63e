"""A flush covers every key that a row can name, and no other."""

from collections.abc import Iterable
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.tombstones.filtered import covers_key
from cacheservice.tools.follow.coverage import Coverage
from cacheservice.tools.follow.kinds import ColumnKind
from cacheservice.tools.follow.mapping import Table, parse_mapping

LABELS = ["pro", "pro-plus", "a:b", "None"]
TIMES = st.datetimes().map(lambda each: f"{each.isoformat(' ')}+00")
COLUMNS = [
    (ColumnKind("integer"), ["", "text", "lower"], st.integers(-(2**63), 2**64).map(str)),
    (ColumnKind("decimal"), ["text", "lower"], st.decimals(-999, 999, places=2).map(str)),
    (ColumnKind("boolean"), ["text", "Yes/no"], st.sampled_from("tf")),
    (ColumnKind("uuid"), ["", "hex", "uuid", "lower"], st.uuids().map(str)),
    (
        ColumnKind("bytes"),
        ["text", "hex", "uuid"],
        st.sampled_from([0, 1, 16, 600]).map(lambda n: "\\x" + "0f" * n),
    ),
    (ColumnKind("date"), ["", "date"], st.dates().map(str)),
    (ColumnKind("timestamp"), ["text", "date"], TIMES),
    (ColumnKind("enum", labels=LABELS), ["", "lower"], st.sampled_from(LABELS)),
    (ColumnKind("text"), ["", "lower", "uuid"], st.text("aÄ:-%1 '", max_size=5) | st.just("long" * 999)),
]


def table_of(*templates: str, more: str = "") -> Table:
    [table] = parse_mapping(f"[tables.t]\nkeys = {list(templates)}\n{more}")
    return table


def covered(coverage: Coverage, table: Table, keys: Iterable[str]) -> list[str]:
    patterns = coverage.patterns({table: table.prefixes})
    assert all(len(each.encode()) <= MAX_KEY_BYTES for each in patterns)
    return [key for key in keys if any(covers_key(each, key, Namespaces()) for each in patterns)]


@given(st.data())
def test_whatever_a_row_names_is_covered(data: st.DataObject) -> None:
    text, kinds, row = "t:", {}, {}
    for name in "abc"[: data.draw(st.integers(1, 3))]:
        kind, forms, values = data.draw(st.sampled_from(COLUMNS))
        row[name] = data.draw(values | st.none())
        kinds[name] = kind._replace(is_nullable=row[name] is None)
        text += f"{{{name}:{data.draw(st.sampled_from(forms))}}}"
        text += data.draw(st.sampled_from(["", ":", "-", ".", "0", ":x:"]))
    table, coverage = table_of(text, more='null = "-"'), Coverage()
    coverage.learn({table: kinds})
    names = sorted(table.templates[0].render(row, table.null))
    assert covered(coverage, table, names) == names


@pytest.mark.parametrize(
    ("template", "column", "inside", "outside"),
    [
        ("u:{a}", ColumnKind("integer"), "u:42 u:-1", "u:42:cart u:lock u:None u: v:42"),
        ("u:{a}:page", ColumnKind("integer", True), "u:42:page u:None:page", "u:42 u:42:cart u:4:2:page"),
        ("u:{a}", ColumnKind("uuid"), f"u:{UUID(int=1)}", f"u:42 u:{UUID(int=1)}:cart"),
        ("u:{a}", ColumnKind("enum", labels=["pro"]), "u:pro", "u:lock u:pro:lock"),
        ("u:{a}", ColumnKind("enum", labels=[f"label{n}" for n in range(999)]), "u:label7", "u:label7:lock"),
        ("u:{a}", ColumnKind("text"), "u:42 u:42:cart", "v:42"),
        ("u:{a}:page", ColumnKind("text"), "u:a:b:page", "u:a:cart"),
        ("u:{missing}", ColumnKind("text"), "u:42 u:ann", "u:42:cart"),
    ],
)
def test_other_keys_under_the_prefix_are_not(
    template: str, column: ColumnKind, inside: str, outside: str
) -> None:
    table, coverage = table_of(template), Coverage()
    coverage.learn({table: {"a": column}})
    assert covered(coverage, table, f"{inside} {outside}".split()) == inside.split()


def test_tagged_prefixes_and_earlier_types_are_covered() -> None:
    table, coverage = table_of("u:{a}", more='tags = ["of:{a}"]\ntagged_prefixes = ["page:"]'), Coverage()
    for kinds in ({"a": ColumnKind("integer")}, {"a": ColumnKind("enum", labels=["pro"])}, {}):
        coverage.learn({table: kinds})
    assert covered(coverage, table, ["u:1", "u:pro", "page:x:y", "u:lock"]) == ["u:1", "u:pro", "page:x:y"]


def test_many_templates_of_one_prefix_share_few_patterns() -> None:
    table, coverage = table_of(*(f"app:{{a}}:view{number}" for number in range(200))), Coverage()
    coverage.learn({table: {"a": ColumnKind("integer")}})
    assert len(coverage.patterns({table: table.prefixes})) == 4
    keys = [f"app:1:view{number}" for number in range(201)]
    assert covered(coverage, table, keys) == keys[:200]
