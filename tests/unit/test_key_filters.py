import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.errors import InvalidArgument
from cacheservice.key_filters import FIELD_TYPES, MAX_FIELDS, Field, filter_of, parse, sparing, with_shapes
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.node.tombstones.filtered import covers_key

TEXTS = st.text("01-:a.", max_size=2)
FIELDS = st.builds(
    Field,
    st.lists(st.sampled_from(["integer", "decimal", "segment", "text"]), min_size=1, max_size=2),
    st.lists(TEXTS, max_size=2),
    TEXTS,
)
MARK = with_shapes("", [])[:2]


@given(st.lists(FIELDS, min_size=1, max_size=3), st.lists(TEXTS, min_size=3, max_size=3), TEXTS)
def test_a_shape_matches_like_a_regular_expression(shape: list[Field], values: list[str], end: str) -> None:
    expression = "".join(
        f"({'|'.join([*(FIELD_TYPES[each] for each in types), *map(re.escape, words)])}){re.escape(literal)}"
        for types, words, literal in shape
    )
    rest = "".join(value + field.literal for field, value in zip(shape, values, strict=False))
    for text in (rest, rest + end, end + rest):
        assert parse(with_shapes("p:", [shape])).has_shape(f"p:{text}") == bool(
            re.fullmatch(expression, text)
        )


def test_a_key_with_too_many_divisions_counts_as_covered() -> None:
    shape = [*[Field(["text"], [], "")] * (MAX_FIELDS - 1), Field(["integer"], [], "")]
    assert parse(with_shapes("p:", [shape])).has_shape("p:" + "a" * 3_000)


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[" * 3_000,
        '{"later":1}',
        '{"shapes":[[]]}',
        '{"shapes":[[[["(a*)*"],[],""]]]}',
        '{"shapes":[[[["text"],[],7]]]}',
        '{"spares":[true]}',
        with_shapes("", [[Field([], [], "")] * (MAX_FIELDS + 1)]).removeprefix(MARK),
    ],
    ids=range(8),
)
def test_an_unknown_filter_is_refused_and_covers_nothing(text: str) -> None:
    with pytest.raises(InvalidArgument, match="prefix"):
        parse(f"p:{MARK}{text}")
    assert filter_of(f"p:{MARK}{text}").prefix == "p:"
    assert not covers_key(f"p:{MARK}{text}", "p:1", Namespaces())


def test_stored_filters_keep_their_meaning() -> None:
    namespaces = Namespaces(by_name={"own": NamespacePolicy(is_noeviction=True)})
    keys = ["a", "jobs", "jobs:1", "own:1", "@db1:a", "u:1", "u:None", "u:1:cart"]
    for pattern, covered in {
        '\U0010ff00\0{"spares":[false,["jobs"],true]}': "a jobs u:1 u:None u:1:cart",
        '\U0010ff00\0{"spares":[true,["@db1","own"],false]}': "@db1:a",
        'u:\U0010ff00\0{"shapes":[[[["integer"],["None"],""]]]}': "u:1 u:None",
    }.items():
        assert [key for key in keys if covers_key(pattern, key, namespaces)] == covered.split()
    assert parse(sparing(exceptions=["jobs"])).exceptions == {"jobs"}
