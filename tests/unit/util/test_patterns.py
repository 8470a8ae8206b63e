"""Patterns and foreign placeholders are told from ordinary prefixes and templates."""

import pytest

from cacheservice.util.patterns import namespace_warning, prefix_warning, template_warning


@pytest.mark.parametrize("prefix", ["page:*", "page:.*", "^page:.*", "page:%", "page:${id}", "page:%s:x"])
def test_a_pattern_gets_its_prefix(prefix: str) -> None:
    assert "write 'page:' for" in prefix_warning(prefix)


@pytest.mark.parametrize("placeholder", ["${id}", "#{id}", "%(id)s", "$id", "<id>", ":id"])
def test_a_named_placeholder_gets_braces(placeholder: str) -> None:
    assert template_warning(f"user:{placeholder}", "").endswith("write 'user:{id}'")


@pytest.mark.parametrize("placeholder", ["%s", "%d", "$1", "?"])
def test_a_positional_placeholder_needs_a_name(placeholder: str) -> None:
    assert template_warning(f"user:{placeholder}:x", "").endswith("write 'user:{NAME}:x'")


def test_a_wildcard_gets_the_advice_of_its_place() -> None:
    assert template_warning("list:*", "use a tag").endswith("* matches only itself: use a tag")
    assert namespace_warning("session*").endswith("such as 'session'")


@pytest.mark.parametrize(
    "text",
    ["", "user:{id}", "cart:{{{id}}}:", "day:{day:%Y-%m-%d}", "/a%20b%d0?q={q}", ":1:views", "users::all"],
)
def test_ordinary_text_gets_no_warning(text: str) -> None:
    assert template_warning(text, "") == ""
    assert "%Y" in text or prefix_warning(text) == ""
