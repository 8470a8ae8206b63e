"""Keys from arguments: different calls have different keys, of any text and length."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag
from typing import TYPE_CHECKING, Any, Literal, NewType
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.client.cached.call_keys import CallKeys
from cacheservice.client.keys.spelling import MAX_SPELLED_BYTES
from cacheservice.client.values.keys import checked_key
from clients.conformance.responses import keys_pb2

if TYPE_CHECKING:
    import uuid
    from fractions import Fraction

UserId = NewType("UserId", int)


class Color(Enum):
    RED = 1


class Mixed(Enum):
    NUMBER = 1
    TEXT = "1"


class Level(IntEnum):
    ONE = 1


class Access(IntFlag):
    READ = 1
    WRITE = 2


@dataclass(frozen=True)
class Point:
    x: int
    y: int


def two(a: Any, b: Any = None) -> None: ...


def key_of(template: str, *arguments: Any, function: Callable[..., Any] = two) -> str:
    return checked_key(CallKeys(function, template, (), ["b"] if function is two else []).key(arguments, {}))


DIFFERENT = [
    *(None, "None", 1, "1", True, "True", 1.0, "1.0", Decimal(1), "Decimal(1)", "'1'", "", "''", b"1"),
    *(float("nan"), "nan", -1, "-1", 1e30, "1e+30", Color.RED, "Color(RED)", Level.ONE, "Color.RED", "b'1'"),
    *((), (1,), ("1",), [1], {1}, frozenset([1]), {1: 2}, {"1": 2}, (1, 2), "1,2", ((1,), 2), (1, (2,))),
    *(date(2026, 1, 1), datetime(2026, 1, 1, tzinfo=UTC), "2026-01-01", timedelta(1), "(1, 2)", "RED"),
    *(UUID(int=1), str(UUID(int=1)), Point(1, 2), Point(2, 1), "Point(1,2)", (None,), ("None",), "a,b"),
    *(Access(0), Access(1), Access(3), Access(8), Access(16), Access(9), timezone(timedelta(hours=1), "CET")),
    *(timezone(timedelta(hours=2), "CET"), UTC, ZoneInfo("UTC"), ZoneInfo("Europe/Berlin")),
    *(("a", "b"), ("a,b",), "%", "%25", "%3A", ":", "\ud800", "%ED%A0%80", "ä", "x" * 5_000, "x" * 5_001),
]


def test_no_two_of_these_have_the_same_key() -> None:
    for template in ("k:{a}", "k:{a}:{b}", "{a}{b}", "{b}x{a}", "{a}%{b}"):
        assert len({key_of(template, value) for value in DIFFERENT}) == len(DIFFERENT), template


def declaring(annotation: Any) -> CallKeys:
    def function(a: Any) -> None: ...

    function.__annotations__["a"] = annotation
    return CallKeys(function, "{a}", ["{a}"])


@pytest.mark.parametrize(
    "declared",
    [
        str,
        int | None,
        bool,
        float,
        Decimal,
        bytes,
        date,
        UUID,
        Point,
        Color,
        Access,
        Mixed,
        int | str,
        "Absent",
    ],
)
def test_calls_with_one_key_give_the_function_equal_arguments(declared: Any) -> None:
    keys = declaring(declared)
    received: dict[str, Any] = {}
    for value in [*DIFFERENT, *Mixed]:
        with suppress(TypeError):
            call = keys.call((value,), {})
            [given] = call.arguments
            first = received.setdefault(call.key, given)
            assert first == given or repr(first) == repr(given), call.key
    assert len(received) > 1


@pytest.mark.parametrize(
    ("declared", "given", "expected"),
    [
        (int, "42", 42),
        (UserId, 42.0, 42),
        (Color, "1", Color.RED),
        (bool, "False", False),
        (Literal["1"], 1, "1"),
    ],
)
def test_the_function_gets_the_converted_argument(declared: Any, given: Any, expected: Any) -> None:
    keys = declaring(declared)
    call = keys.call((), {"a": given})
    assert repr(call.arguments) == repr((expected,))
    assert call.key == keys.key((expected,), {})


@pytest.mark.parametrize(
    ("declared", "given"),
    [
        *((int, given) for given in ("007", "x", 1.5, b"1", [1])),
        *((bool, 2), (str, b"a"), (Color, Level.ONE), (Color, 2), (date, datetime(2026, 1, 1, tzinfo=UTC))),
    ],
)
def test_an_argument_that_would_change_is_refused(declared: Any, given: Any) -> None:
    with pytest.raises(TypeError, match=r"\{a\} is declared as"):
        declaring(declared).key((given,), {})


def test_a_subclass_with_more_state_is_refused() -> None:
    class OfTenant(int):
        def __eq__(self, other: object) -> bool:
            return self is other

    with pytest.raises(TypeError, match="holds more than"):
        declaring(int).key((OfTenant(1),), {})


def test_types_that_only_type_checkers_import() -> None:
    def function(a: uuid.UUID, b: Fraction, c: Color) -> None: ...

    assert key_of("{a}:{b}:{c}", UUID(int=1), 2, Color.RED, function=function) == f"{UUID(int=1)}:2:1"
    with pytest.raises(TypeError, match=r"Fraction of \{b\} is unknown at run time"):
        key_of("{a}:{b}:{c}", UUID(int=1), "2", Color.RED, function=function)


def test_attributes_have_the_types_of_their_classes() -> None:
    @dataclass
    class Order:
        color: Color
        code: str

    class Model:
        __mapper__ = None
        color, code = Color.RED, "42"

    class Plain:
        color, code = Color.RED, "42"

    template = "{a.color}:{a.code}"
    assert key_of(template, Order(Color.RED, "42")) == key_of(template, Model()) == "1:42"
    assert key_of(template, Plain()) == "Color(RED):'42'"
    wrong: Any = 42
    with pytest.raises(TypeError, match="declared as str"):
        key_of(template, Order(Color.RED, wrong))


def test_the_fields_of_a_protobuf_message_have_their_types() -> None:
    request = keys_pb2.Mixed(text="42", names={"a.b": "7"}, items=[keys_pb2.Named(id="1e5")])
    assert key_of("k:{a.text}:{a.names[a.b]}:{a.items[0].id}:{a.word}", request) == "k:42:7:1e5:None"
    assert key_of("k:{a.x.data}:{a.x.plan}", Point(keys_pb2.Scalars(data=b"\1", plan=2), 0)) == "k:01:2"  # type: ignore[arg-type]
    assert key_of("k:{a.product.id}", keys_pb2.Nested()) == "k:None(product)"
    assert key_of("k:{a.product.id}", keys_pb2.Nested(product={})) == "k:''"


def test_a_tag_is_also_what_an_f_string_gives() -> None:
    keys = declaring(Color)
    assert keys.tags(keys.call((Color.RED,), {})) == ("1", f"{Color.RED}")


def test_a_lone_surrogate_is_escaped_in_a_tag_as_in_the_key() -> None:
    keys = CallKeys(lambda name: name, "user:{name}", ("user:{name}",))
    call = keys.call(("ä\ud800",), {})
    assert keys.tags(call) == (call.key,) == ("user:ä%ED%A0%80",)


TEXTS = st.text(st.sampled_from("ab1:%-'()\ud800ä"), max_size=4)
TEMPLATES = ["{a}:{b}", "{a}{b}", "x-{a}-{b}-{a}", "{a}a{b}", "{a}a:1{b}", "{b}%{a}", "{a}ä{b}", "{a}25{b}"]


@pytest.mark.slow
@given(st.sampled_from(TEMPLATES), st.tuples(TEXTS, TEXTS), st.tuples(TEXTS, TEXTS))
def test_separators_in_arguments_do_not_matter(template: str, one: Any, other: Any) -> None:
    assert (key_of(template, *one) == key_of(template, *other)) == (one == other)


def test_ordinary_keys_are_as_one_would_write_them() -> None:
    def user(org: str, user_id: UserId, day: date, name: str | None = None) -> None: ...

    template = "user:{org}:{user_id}:{day}:{name}"
    assert key_of(template, "42", 7, date(2026, 1, 2), function=user) == "user:42:7:2026-01-02:None"
    assert key_of("user:{a}:{b}", "ada-l@x.org", 1.5) == "user:ada-l@x.org:1.5"
    assert key_of("user:{a.x}:{b:03d}:{b!r}", Point(1, 2), 7) == "user:1:007:7"
    assert key_of("{{{a}}}:x", 1) == "{1}:x"


@pytest.mark.parametrize(
    "length", [MAX_SPELLED_BYTES - 20, MAX_SPELLED_BYTES - 5, MAX_SPELLED_BYTES, 100_000]
)
@pytest.mark.parametrize("letter", ["x", "ä", "€", "😀"])
def test_long_keys_keep_their_beginning(length: int, letter: str) -> None:
    long = letter * length
    keys = {key_of("user:{a}", long[:end]) for end in (length, length - 1, length - 2)}
    assert len(keys) == 3
    assert all(key.startswith(f"user:{letter * 200}") for key in keys)
    hashed = key_of("user:{a}", 2 * long)
    assert key_of("user:{a}", hashed.removeprefix("user:")) != hashed


def test_a_text_that_does_not_tell_objects_apart_is_no_key() -> None:
    class User:
        id = 7

        def __str__(self) -> str:
            return "Ada"

    with pytest.raises(TypeError, match=r"\{a\} in a key is a User.*\{a.id\}.*\{a!s\}.*function as key"):
        key_of("user:{a}", User())
    assert key_of("user:{a.id}:{a!s}", User()) == "user:7:Ada"


def test_a_function_can_make_the_key() -> None:
    keys = CallKeys(two, lambda a, b=3: f"{a}/{b}", ("t:{a}",))
    assert keys.key(("x",), {}) == "x/None"  # The default of the cached function counts.
    assert keys.key(("x", 3), {}) == "x/3"
    assert keys.tags(keys.call(("x",), {"b": 4})) == ("t:x",)
    assert len(keys.key(("x" * 5_000,), {})) == MAX_SPELLED_BYTES
    wrong: Any = 7
    with pytest.raises(TypeError, match="the key function of two must return str, not int"):
        CallKeys(two, lambda _: wrong, ()).key(("x",), {})
    with pytest.raises(TypeError, match="key must be a template or a function, not int"):
        CallKeys(two, wrong, ())
