"""`cached`, the follower and its check agree on the keys of all kinds of values."""

from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import pytest
from django.db.models import IntegerChoices, TextChoices

from cacheservice.client.cached.call_keys import CallKeys
from cacheservice.tools.follow.kinds import ColumnKind, Kind
from cacheservice.tools.follow.mapping import parse_mapping
from cacheservice.tools.follow.sample import Reach


class Plan(Enum):
    PRO = "pro"


class Size(TextChoices):
    LARGE = "L", "Large"


class Level(IntegerChoices):
    HIGH = 3, "High"


class DriverUuid(UUID):
    def __str__(self) -> str:
        return self.hex


ID = "0b9e4c1e-7a55-4f0e-9d52-3c1f6f0a8d11"
AFTER_MIDNIGHT = datetime(2026, 1, 3, 0, 30, 0, 500_000, timezone(timedelta(hours=1)))


@pytest.mark.parametrize(
    ("declared", "argument", "form", "kind", "column"),
    [
        (int, "-42", "", "integer", "-42"),
        (int, Level.HIGH, "", "integer", "3"),
        (int | None, None, "", "integer", None),
        (Level, 3, "", "integer", "3"),
        (Plan, Plan.PRO, "", "enum", "pro"),
        (Size, "L", "", "text", "L"),
        (str, Size.LARGE, "", "text", "L"),
        (str, 42, "", "text", "42"),
        (str, "ab", "", "text", "ab  "),
        (str, "ab  ", "", "text", "ab  "),
        (str, "None", "", "text", "None"),
        (str, "Ann@X", ":lower", "text", "ANN@x"),
        (UUID, DriverUuid(ID), "", "uuid", ID),
        (UUID, ID, "", "text", UUID(ID).hex),
        (str, UUID(ID).hex, "", "text", UUID(ID).hex),
        (UUID, ID.upper(), ":hex", "uuid", ID),
        (bool, 0, ":yes/no", "boolean", "f"),
        (bool, True, ":text", "boolean", "t"),
        (Decimal, Decimal("1.500"), ":text", "decimal", "1.50"),
        (Decimal, Decimal("1E+2"), ":text", "decimal", "100.00"),
        (bytes, memoryview(b"\0\xff"), ":hex", "bytes", "\\x00ff"),
        (bytes, b"\0", ":text", "bytes", "\\x00"),
        (date, "2026-01-02", "", "date", "2026-01-02"),
        (datetime, AFTER_MIDNIGHT, ":date", "timestamp", "2026-01-02 01:00:00+00"),
        (datetime, AFTER_MIDNIGHT, ":text", "timestamp", "2026-01-02 23:30:00.5+00"),
        (Any, "42", ":text", "integer", "42"),
    ],
)
def test_a_row_names_the_entry_of_its_value(
    declared: Any, argument: Any, form: str, kind: Kind, column: str | None
) -> None:
    def function(a: Any, b: int) -> None: ...

    function.__annotations__["a"] = declared
    text = f"t:{{a{form}}}-{{b}}"
    keys = CallKeys(function, text, [text])
    call = keys.call((argument, 1), {})
    [table] = parse_mapping(f"tables.t = {{keys = ['{text}'], tags = ['{text}'], tagged_prefixes = ['p']}}")
    key, tag = (template.render({"a": column, "b": "1"}, None) for template in table.templates)
    assert call.key in key
    assert keys.tags(call)[0] in tag
    columns = {"a": ColumnKind(kind, True, ["pro"] * (kind == "enum")), "b": ColumnKind("integer")}
    reach = Reach({table: columns})
    assert all(reach.includes(name, ()) for name in key)
    assert all(reach.includes("p", [name]) for name in tag)


@pytest.mark.parametrize(
    ("column", "good", "bad"),
    [
        (ColumnKind("integer"), "0 -7", "'42' 007 1.0 None 7:profile"),
        (ColumnKind("uuid", is_nullable=True), f"{ID} None", f"UUID({ID}) {ID.upper()} {UUID(ID).hex}"),
        (ColumnKind("enum", labels=["PRO"]), "PRO", "pro Plan(PRO)"),
        (ColumnKind("text"), "42 a:b f(x) 'None' Mercury(planet)", f"'42' Plan(PRO) UUID({ID})"),
    ],
)
def test_keys_that_no_row_names_are_found(column: ColumnKind, good: str, bad: str) -> None:
    [table] = parse_mapping("tables.t.keys = ['t:{a}', 't:count']")
    reach = Reach({table: {"a": column}})
    names = [*good.split(), "count", *bad.split()]
    assert [name for name in names if not reach.includes(f"t:{name}", ["other"])] == bad.split()
