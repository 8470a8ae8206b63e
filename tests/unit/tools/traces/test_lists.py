"""Lists of keys as tools print them are read whole, or refused."""

from pathlib import Path

import pytest

from cacheservice.keys import to_text
from cacheservice.tools.traces.formats import read_trace

PAIR = ["p:1", "p:2"]
PSQL = " key \n-----\n p:1\n p:2\n(2 rows)\n\n"
MYSQL = "+-----+\n| k   |\n+-----+\n| p:1 |\n| p:2 |\n+-----+\n"


def keys_of(folder: Path, text: str, name: str | None = None) -> list[str]:
    (path := folder / "keys.txt").write_bytes(text.encode())
    return [each.key for each in read_trace(path, name=name, is_key_list=True)]


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("p:1\np:2", PAIR),
        ("\ufeffp:1\r\n\ufeffp:2\r\n", PAIR),
        ("p:1;lang=de\np:a,b\n{p}:1\nApp\\Models:1\nTotal\n", None),
        ("{p}:1\n[p]:2\n", None),
        ("007\n8\n", None),
        ("a\nkey\nb\n", None),
        ('"p:caf\\xc3\\xa9"\n"p:\\"a, b\\"\\n"\n"\\xff"\n', ["p:café", 'p:"a, b"\n', to_text(b"\xff")]),
        (' 9) "p:1"\n10) "p:2"\n', PAIR),
        ('"p:\\u00e9"\n"p:é"\n', ["p:é", "p:é"]),
        (PSQL, PAIR),
        (PSQL * 2, PAIR * 2),
        (" id |   key   \n----+---------\n  1 | p:1, 2\n 10 | p:a|b\n(2 rows)\n", ["p:1, 2", "p:a|b"]),
        (" p:1\n p:2\n\n", PAIR),
        ("?column?\np:1\np:2\n(2 rows)\n", PAIR),
        (MYSQL * 2 + "4 rows in set (0.00 sec)\n", PAIR * 2),
        ("+---+-----+\n| n | key |\n+---+-----+\n| 1 | p:1 |\n+---+-----+\n", ["p:1"]),
        ("+-----+\n| p:1 |\n| p:2 |\n+-----+\n", PAIR),
        ("+-----+\n| p:1 |\n+-----+\n", ["p:1"]),
        ("concat('p:', id)\np:1\np:2\n", PAIR),
        ("id\tcache_key\n1\tp:1\n2\tp:2\n", PAIR),
        ('[\n  "p:1",\n  "p:]"\n]\n["p:2"]\n', ["p:1", "p:]", "p:2"]),
        ('{"key": "p:1", "bytes": 3}\n{"key": "p:2"}\n', PAIR),
        ('{\n "keys": [{"key": "p:1"}, {"key": "p:2"}]\n}', PAIR),
        ('p:1,2\t3\t0\t18\n"p:\\n"\t3\t1.5\t19\n"q"\t3\t0\t20\ttag\n', ["p:1,2", "p:\n", '"q"']),
        ('\ufeffkey\np:1,\n\ufeffkey\n"a ""b"""\np:5;2\na b\n', ["p:1,", 'a "b"', "p:5;2", "a b"]),
        ('\ufeffkey,size\n"p:1,2",3\n\ufeffkey,size\np:2,4\n', ["p:1,2", "p:2"]),
        ("key;size\ngeo:52;13\n", ["geo:52"]),
        ("p:1,10\np:2,10,,get\n", PAIR),
        ('"p:1",10\n"p:1,2",20\n', ["p:1", "p:1,2"]),
        ("key,\r\np:1,\r\n,\r\np:2,\r\n", PAIR),
        ("```\np:1\np:2\n```\n", PAIR),
    ],
)
def test_keys_stay_whole(tmp_path: Path, text: str, keys: list[str] | None) -> None:
    assert keys_of(tmp_path, text) == (keys or text.split())


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("p:1\ncompare:17,42\n", "line 2: 'compare:17,42': it may be one key, or a row"),
        ("p:1\n" * 20_000 + "compare:17,42\n", "line 20001"),
        ("p:1\ncompare:17,42\n" * 2, "line 2.*--format keys.*--format list"),
        ("SET\n1|p:1\n2|p:2\n", "one key, or a row"),
        ("geo:52;13\n", "one key, or a row"),
        ("p:1,\np:2\n", "one key, or a row"),
        ("p:1,Ada\np:2,Bob\n", "one key, or a row"),
        ("p:1\tAda\n", "spaces or tabs"),
        ("Warning: Using a password\np:1\n", "spaces or tabs"),
        ('1) "0"\n2) 1) "p:1"\n', "line 2"),
        ('"p:1","p:2"\n', "quotes"),
        ("b'p:1'\n", "quotes"),
        ("p:1\nnull\n", "missing value"),
        ("key\nApp\\\\User:1\n", "escapes"),
        ("key\tn\nApp\\\\User:1\t1\n", "escapes"),
        ("p:1\ufeffp:2\n", "control characters"),
        ("\x1b[32mp:1\x1b[0m\n", "colour"),
        (" key \n-----\n p:1+\n x\n(1 row)\n", "wrapped"),
        (" a | b \n---+---\n 1 | 2\n", "named key"),
        (" key | b \n-----+---\n a | b | 2\n", "columns"),
        ('["p:1",\n', "cut off"),
        ('["p:1", null]', "must have strings"),
        ('[["p:1", "Ada"]]', "which part"),
        ('["\\ud800"]', "a key is text"),
        ("p" * 5_000, "a key is text"),
    ],
    ids=lambda value: value[:40],
)
def test_what_may_be_no_key_is_refused(tmp_path: Path, text: str, cause: str) -> None:
    with pytest.raises(ValueError, match=f"keys.txt.*{cause}"):
        keys_of(tmp_path, text)


def test_the_format_settles_a_doubt(tmp_path: Path) -> None:
    assert keys_of(tmp_path, 'a,1\n "b" \n', "list") == ["a,1", ' "b" ']
    assert keys_of(tmp_path, "a,1\nb,2\n", "keys") == ["a", "b"]


@pytest.mark.parametrize(
    ("text", "keys", "words"),
    [
        ("name\np:1\n", ["name", "p:1"], "is taken for a key"),
        ("id\n7\n", ["id", "7"], "is taken for a key"),
        ("a,1\na,1\n", ["a", "a"], "taken to end"),
    ],
)
def test_a_guess_is_named(
    tmp_path: Path, text: str, keys: list[str], words: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert keys_of(tmp_path, text) == keys
    assert words in caplog.text
