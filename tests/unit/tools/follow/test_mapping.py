import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.client.cached.call_keys import CallKeys
from cacheservice.client.keys.spelling import shorten_tag
from cacheservice.tools.follow.mapping import parse_mapping


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "one or more sections"),
        ("[tables.t]", "tables.t: keys or tags"),
        ("tables.shop.t.keys = ['a']", "a schema is given as"),
        ("gradual_flush_seconds = 0.5\ntables.t.keys = ['a']", "an integer from 0"),
        ("tables.t.keys = 'a'", "keys must be a list"),
        ("tables.t.keys = ['{id}:a']", "begin with fixed text"),
        ("tables.t.keys = ['{{{id}}}:a']", "begin with fixed text"),
        ("tables.t.keys = ['a{id:05}']", "FORMAT"),
        ("tables.t.keys = ['a{id']", "tables.t: "),
        ("tables.t.tags = ['a{id}']", "tagged_prefixes must list"),
        ("tables.t.keys = ['a']\ntables.'public.t'.keys = ['b']", "mapped twice"),
    ],
)
def test_mistakes_are_named(text: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        parse_mapping(text)


TEXTS = st.text("a1%:'()\n", max_size=4) | st.sampled_from(["None", "é" * 509, "é" * 512])


@given(st.sampled_from(["t:{a}:{b}", "t:{a}{b}", "t:{{{a}}}-{b}"]), TEXTS, TEXTS | st.none())
def test_the_key_of_a_cached_function_is_among_the_names(text: str, a: str, b: str | None) -> None:
    def function(a: str, b: str | None) -> None: ...

    [template] = parse_mapping(f"tables.t.keys = ['{text}']")[0].templates
    names = template.render({"a": a, "b": b}, "None")
    assert CallKeys(function, text, (), ()).key((a, b), {}) in names
    assert all(len(name.encode()) <= 3_072 for name in names)


def test_only_odd_rows_have_other_spellings() -> None:
    [table] = parse_mapping("tables.t = {keys = ['t:{id}'], tags = ['{id}'], tagged_prefixes = ['p']}")
    key, tag = table.templates
    assert key.render({"id": "7"}, None) == {"t:7"}
    assert key.render({"id": "7%"}, None) == {"t:7%", "t:7%25"}
    assert tag.render({"id": "x" * 129}, None) == {shorten_tag("x" * 129)}
    assert tag.render({"id": ""}, None) == set()
