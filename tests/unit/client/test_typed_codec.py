"""PydanticCodec returns the value that was written, or refuses."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import AfterValidator, BaseModel, Field, HttpUrl, SecretStr, computed_field, create_model
from pydantic.json_schema import SkipJsonSchema

from cacheservice import PydanticCodec

T = TypeVar("T")


class Color(Enum):
    RED = 1


@dataclass
class Tree:
    data: bytes
    children: list[Tree] = field(default_factory=list)


class Oak(Tree):
    pass


@dataclass
class Square:
    side: int
    area: int = field(init=False)

    def __post_init__(self) -> None:
        self.area = self.side**2


class Point(NamedTuple):
    x: int
    y: int


class Box(BaseModel, Generic[T]):
    item: T


class Image(BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    data: bytes


class Order(BaseModel, extra="forbid", strict=True):
    order_id: int = Field(alias="orderId")
    paid: datetime | None = None
    token: str = Field(default="", exclude=True)

    @computed_field
    def label(self) -> str:
        return f"#{self.order_id}"


class Account(BaseModel):
    id: int = 1
    token: str = Field(default="", exclude=True)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Account) and self.id == other.id

    def __hash__(self) -> int:
        return self.id


class Admin(Account):
    pass


@dataclass
class Job:
    payload: Any = field(compare=False)


def model(**fields: Any) -> Any:
    return create_model("User", **fields)


@pytest.mark.parametrize("check_schema", [True, False])
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Tree, Tree(b"\xff", [Tree(b"")])),
        (Square, Square(2)),
        (list[Order | None], [Order(orderId=1, paid=datetime(2030, 1, 2, tzinfo=UTC)), None]),
        (Order | None, None),
        (Box[bytes], Box[bytes](item=b"text")),
        (Image, Image(data=b"\xff")),
        (Box[Square], Box[Square](item=Square(2))),
        (dict[int, tuple[date, timedelta]], {1: (date(2030, 1, 2), timedelta(days=400, microseconds=1))}),
        (tuple[Decimal, UUID, Color, Point], (Decimal("1.10"), UUID(int=1), Color.RED, Point(1, 2))),
        (tuple[Path, HttpUrl], (Path("a"), HttpUrl("https://example.com"))),
        (set[int], {2**80}),
    ],
)
def test_values_come_back_unchanged(kind: Any, value: Any, check_schema: bool) -> None:
    codec = PydanticCodec(kind, check_schema)
    read = codec.decode(codec.encode(value))
    assert (read, type(read)) == (value, type(value))


def test_a_generic_model_may_be_created_without_its_parameter() -> None:
    codec = PydanticCodec(Box[int])
    assert codec.decode(codec.encode(Box(item=1))).item == 1


def test_values_with_the_same_content_need_not_compare_equal() -> None:
    event: Any = make_dataclass("Event", [("times", Sequence[datetime])], eq=False)
    repeated = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    codec = PydanticCodec(event)
    assert codec.decode(codec.encode(event((repeated,)))).times[0].timestamp() == repeated.timestamp()


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (Box[SecretStr], Box[SecretStr](item=SecretStr("hunter2")), "value.item would be changed"),
        (Order, Order(orderId=1, token="hunter2"), "value.token would be changed"),
        (list[Tree], [Oak(b"")], "value.0 is Oak, but would be read as Tree"),
        (Account, Account(token="hunter2"), "value.token would be changed"),
        (set[Account], {Account(token="hunter2")}, "token would be changed"),
        (Account, Admin(), "value is Admin"),
        (list[Job], [Job(date(2030, 1, 2))], "value.0.payload is date"),
        (Tree, {"data": b""}, "value is dict"),
        (dict[str, Any], {"day": date(2030, 1, 2)}, "value.day is date"),
        (float | None, float("nan"), "value is float"),
        (Annotated[int, AfterValidator(lambda price: price * 100)], 1, "value would be changed"),
        (int, "hunter2", "valid integer"),
    ],
)
def test_a_value_that_would_change_is_refused(kind: Any, value: Any, message: str) -> None:
    with pytest.raises(ValueError, match=message) as refused:
        PydanticCodec(kind).encode(value)
    assert "hunter2" not in str(refused.value)


@pytest.mark.parametrize(
    "fields",
    [
        {"age": int, "is_banned": (bool, False)},
        {"age": int, "description": (str, "")},
        {"age": int, "hidden": (SkipJsonSchema[bool], False)},
        {"years": (int, 0)},
        {"age": datetime},
        {"age": Literal[1]},
        {},
    ],
)
def test_an_older_schema_is_refused_although_it_would_validate(fields: dict[str, Any]) -> None:
    old, new = model(age=int), model(**fields)
    new.model_validate({"age": 1})
    old_team, new_team = (make_dataclass("Team", [("lead", kind)]) for kind in (old, new))
    for before, after, value in ((old, new, old(age=1)), (old_team, new_team, old_team(old(age=1)))):
        with pytest.raises(ValueError, match="current schema"):
            PydanticCodec(after).decode(PydanticCodec(before).encode(value))


def test_documentation_defaults_and_modules_are_not_part_of_the_schema() -> None:
    old = model(age=(int, 1))
    new = model(age=(int, Field(2, description="Years.")), __doc__="A user.", __module__="json")
    assert PydanticCodec(new).decode(PydanticCodec(old).encode(old())) == new(age=1)


def test_other_languages_can_read_the_json() -> None:
    order = Order(orderId=1)
    assert json.loads(PydanticCodec(Order).encode(order))["value"] == {"order_id": 1, "paid": None}
    assert PydanticCodec(Order, check_schema=False).encode(order) == b'{"orderId":1,"paid":null}'


def test_an_unsupported_type_is_refused() -> None:
    with pytest.raises(TypeError, match="use a dataclass or a Pydantic model"):
        PydanticCodec(json.JSONDecoder)
