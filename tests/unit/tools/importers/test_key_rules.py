import pytest

from cacheservice.tools.importers.key_rules import KeyRules


@pytest.mark.parametrize(
    ("rules", "key", "name"),
    [
        ([], "session:1", "session:1"),
        (["session:*=sess:*"], "session:1", "sess:1"),
        (["session:*=sess:*"], "session:", "sess:"),
        (["session:*=sess:*"], "my:session:1", "my:session:1"),
        (["a:*=b:*", "*=c:*"], "a:1", "b:1"),
        (["a:*=b:*", "*=c:*"], "d", "c:d"),
        (["user:*:name=*:n"], "user:7:name", "7:n"),
        (["ab*bc=*"], "abc", "abc"),
        (["ab*bc=*"], "abbc", ""),
        (["a=b"], "a", "b"),
        (["a=b"], "aa", "aa"),
        (["[a]?*=x*"], "[a]?1", "x1"),
        (["ключ:*=*"], "ключ:ü", "ü"),
    ],
)
def test_the_first_rule_that_matches_renames(rules: list[str], key: str, name: str) -> None:
    assert KeyRules(rename=rules).renamed(key.encode()) == name.encode()


@pytest.mark.parametrize(
    ("rule", "problem"),
    [
        ("a:*", "is not OLD=NEW"),
        ("a=b=c", "is not OLD=NEW"),
        ("a*b*=c*", "more than one"),
        ("a:*=b", "on both sides"),
        ("a=b*", "on both sides"),
        ("a=", "no name"),
    ],
)
def test_wrong_rules_are_refused(rule: str, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        KeyRules(rename=[rule])


def test_any_pattern_selects() -> None:
    rules = KeyRules(["user:*", "page"])
    assert [key for key in (b"user:1", b"page", b"page1", b"other", b"\xff") if rules.selects(key)] == [
        b"user:1",
        b"page",
    ]
    assert KeyRules().selects(b"\xff")
    with pytest.raises(ValueError, match="more than one"):
        KeyRules(["**"])
