from __future__ import annotations

import pytest

from cacheservice.tools.postgres.mapping import parse_mapping


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "one or more sections"),
        ("[tables.t]", "tables.t: keys or tags"),
        ("tables.shop.t.keys = ['a']", "a schema is given as"),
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


def test_a_key_that_the_cache_would_refuse_is_left_out() -> None:
    [template] = parse_mapping("tables.t.keys = ['t:{id}']")[0].templates
    assert template.render({"id": "é" * 511}, None)
    assert template.render({"id": "é" * 512}, None) is None
