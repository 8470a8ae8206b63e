"""Each log is taken for what it is, or refused."""

import re
from pathlib import Path
from struct import pack

import pytest

from cacheservice.tools.traces.formats import FORMATS, read_trace
from cacheservice.tools.traces.request import Request
from tests.documents import ROOT

MONITOR = """OK
1798097103.176940 [0 127.0.0.1:50462] "GET" "a"
1798097103.177084 [0 [::1]:50462] "SET" "a" "hello" "EX" "60"
1798097103.178100 [0 lua] "del" "a"
"""
WATCH = """OK
ts=1798097023.353201 gid=2 type=item_get key=a status=not_found clsid=0 cfd=24 size=0
skipped=3
ts=1798097024.8823 gid=3 type=item_get key=a status=not_found clsid=0 cfd=24 size=0
ts=1798097024.8825 gid=4 type=item_store key=a status=stored cmd=set ttl=60 clsid=1 cfd=24 size=5
"""
TWITTER = """0,q:q:1:8WTfjZU14ee,17,213,4,get,0
0,yDqF:3q:1AJrrJ1nnCJKKrnGx1A,27,27,5,get,0
1,a,b,3,7,6,add,600
1,a,b,3,0,6,gets,0
2,a,b,3,0,6,delete,0
"""
CACHELIB = """op_time,key,key_size,op,op_count,size,cache_hits,ttl,usecase,sub_usecase
604038471,82131353f9ddc8c6,48,GET,2,87,2,0,366387042,3003229276
604038472,a54f88ab02ece24d,24,GET_LEASE,1,0,0,0,699950563,699950563
604038473,828769c1e1ce3a29,67,SET,1,65,0,7200,2777918327,655456894
604038473,828769c1e1ce3a29,67,TOUCH,1,65,0,7200,2777918327,655456894
604038474,828769c1e1ce3a29,67,DELETE,1,0,0,0,2777918327,655456894
"""
OLD_CACHELIB = """key,op,size,op_count,key_size
1668757755,SET,82,1,40
"""
LIRS = "7\n8\n*\n7\n\n9\n*\n"
ARC = "230027 3 0 0\n5 1 0 1\n"
ORACLE = pack("<IQIq", 5, 42, 512, 3) + pack("<IQIq", 5, 43, 0, -1) + pack("<IQIq", 6, 42, 512, 2**63 - 1)

LOGS: dict[str, tuple[str | bytes, list[Request]]] = {
    "keys": (
        "user:1\nuser:2,10,60\nuser:2,,,delete\n",
        [
            Request("user:1", None, 0, "get"),
            Request("user:2", 10, 60, "get"),
            Request("user:2", None, 0, "delete"),
        ],
    ),
    "redis": (
        MONITOR,
        [
            Request("a", None, 0, "get", 1798097103.17694),
            Request("a", 5, 60, "set", 1798097103.177084),
            Request("a", None, 0, "delete", 1798097103.1781),
        ],
    ),
    "memcached": (
        WATCH,
        [Request("a", None, 0, "get", 1798097023.353201), Request("a", 5, 60, "set", 1798097024.008825)],
    ),
    "twitter": (
        TWITTER,
        [
            Request("q:q:1:8WTfjZU14ee", 213, 0, "get", 0),
            Request("yDqF:3q:1AJrrJ1nnCJKKrnGx1A", 27, 0, "get", 0),
            Request("a,b", 7, 600, "set", 1),
            Request("a,b", None, 0, "get", 1),
            Request("a,b", None, 0, "delete", 2),
        ],
    ),
    "cachelib": (
        CACHELIB,
        [
            *[Request("82131353f9ddc8c6", 87, 0, "get", 604038471)] * 2,
            Request("a54f88ab02ece24d", None, 0, "get", 604038472),
            Request("828769c1e1ce3a29", 65, 7200, "set", 604038473),
            Request("828769c1e1ce3a29", None, 0, "delete", 604038474),
        ],
    ),
    "lirs": (LIRS, [Request(block, None, 0, "get") for block in "7879"]),
    "arc": (ARC, [Request(block, None, 0, "get") for block in ("230027", "230028", "230029", "5")]),
    "oracleGeneral": (
        ORACLE,
        [Request("42", 512, 0, "get", 5), Request("43", 0, 0, "get", 5), Request("42", 512, 0, "get", 6)],
    ),
}


def write(path: Path, content: str | bytes) -> Path:
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    return path


def test_every_format_is_tested() -> None:
    assert LOGS.keys() == FORMATS.keys() - {"list"}  # test_lists.py has that.


@pytest.mark.parametrize("name", LOGS)
def test_a_log_is_detected_and_read(tmp_path: Path, name: str) -> None:
    content, requests = LOGS[name]
    path = write(tmp_path / "log", content)
    assert list(read_trace(path)) == list(read_trace(path, name=name)) == requests
    assert list(read_trace(path, 2)) == requests[:2]


@pytest.mark.parametrize("line_break", ["\r\n", "\n"])
@pytest.mark.parametrize("name", [name for name, (content, _) in LOGS.items() if isinstance(content, str)])
def test_a_long_log_is_detected_by_its_beginning(tmp_path: Path, name: str, line_break: str) -> None:
    content, requests = LOGS[name]
    assert isinstance(content, str)
    header = content.partition("\n")[0] + "\n" if name == "cachelib" else ""
    rows = content.removeprefix(header)
    repeats = min(2_000, 2 * 65_536 // len(rows) + 1)
    path = write(tmp_path / "log", (header + repeats * rows).replace("\n", line_break))
    assert path.stat().st_size > 2 * 65_536 or name in ("keys", "lirs", "arc")
    # memcached's log shows a read before each store, and one that was not before the first.
    assert sum(1 for _ in read_trace(path)) == repeats * len(requests)


@pytest.mark.parametrize("name", [name for name, (content, _) in LOGS.items() if isinstance(content, str)])
def test_a_mark_empty_lines_and_a_missing_last_line_end_change_nothing(tmp_path: Path, name: str) -> None:
    content, requests = LOGS[name]
    assert isinstance(content, str)
    path = write(tmp_path / "log", "\ufeff" + content.rstrip().replace("\n", "\r\n\r\n"))
    assert list(read_trace(path)) == requests


def test_the_tables_of_research_may_have_a_title_and_semicolons(tmp_path: Path) -> None:
    cachelib = write(tmp_path / "cachelib", "A title\n" + CACHELIB.replace(",", ";"))
    twitter = write(tmp_path / "twitter", f"A title\n{FORMATS['twitter'].form}\n{TWITTER}")
    assert list(read_trace(cachelib)) == LOGS["cachelib"][1]
    assert list(read_trace(twitter)) == LOGS["twitter"][1]


def test_the_columns_of_cachelib_have_names(tmp_path: Path) -> None:
    assert list(read_trace(write(tmp_path / "log", OLD_CACHELIB))) == [Request("1668757755", 82, 0, "set")]


@pytest.mark.parametrize(
    "content",
    [
        "a line of prose\n",
        '{\n  "keys": []\n}\n',
        '{"key":"a"}\n',
        "1 2 3\n",
        "1700000000,a,get\n",
        "version,time,op,size,lbn\n1,5633898,2a,512,42932745\n",
        b"\x7fELF\x02\x01\x01\0" * 30,
        b"a\nb\n\0\n",
        pack("<IQIq", 5, 42, 512, 3) + pack("<IQIq", 4, 43, 0, -1),
        "".join(f"{1_700_000_000 + number // 3},{number % 7},100\n" for number in range(20)),
    ],
    ids=str,
)
def test_a_foreign_file_is_refused_with_the_formats(tmp_path: Path, content: str | bytes) -> None:
    with pytest.raises(ValueError, match="none of the formats that can be detected") as refused:
        list(read_trace(write(tmp_path / "log", content)))
    assert "--format" in str(refused.value)
    assert all(f"{each.name} ({each.written_by})" in str(refused.value) for each in FORMATS.values())


@pytest.mark.slow
def test_numbers_that_turn_out_to_be_other_keys_are_no_silent_mistake(tmp_path: Path) -> None:
    path = write(tmp_path / "log", "1\n2\nuser:3\n")
    assert [request.key for request in read_trace(path)] == ["1", "2", "user:3"]
    path = write(tmp_path / "log", "1\n" * 65_536 + "user:3\n")
    with pytest.raises(ValueError, match="line 65537: 'user:3' is not of the format lirs"):
        list(read_trace(path))
    assert [request.key for request in read_trace(path, name="keys")][-1] == "user:3"


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("redis", MONITOR + "neither a command nor a line of redis-cli\n", "line 5"),
        ("redis", '1.5 [0 x] "SET" "a\n', "line 1"),
        ("memcached", WATCH + "ts=1.5 gid=2 type=item_get\n", "line 6"),
        ("twitter", TWITTER + "1,a,2,3,4,fly,0\n", "line 6"),
        ("cachelib", CACHELIB + "1,2\n", "line 7"),
        ("cachelib", "1,2\n", "line 1"),
        ("lirs", "1\n-\n", "line 2"),
        ("arc", "1 2 3 4\n1 2\n", "line 2"),
        ("oracleGeneral", ORACLE + b"12", "record 4 is cut off"),
    ],
)
def test_the_first_line_that_is_wrong_is_named(
    tmp_path: Path, name: str, content: str | bytes, words: str
) -> None:
    path = write(tmp_path / "log", content)
    with pytest.raises(ValueError, match=rf"{words}.* is not of the format {name}"):
        list(read_trace(path, name=name))


@pytest.mark.parametrize("name", ["redis", "memcached"])
def test_a_log_that_was_stopped_within_a_line_ends_before_it(tmp_path: Path, name: str) -> None:
    content, requests = LOGS[name]
    assert isinstance(content, str)
    begun = content.splitlines()[1][:-3]
    assert list(read_trace(write(tmp_path / "log", content + begun))) == requests


def test_empty_lines_count_in_the_number_of_a_wrong_one(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="line 4: 'some prose'"):
        list(read_trace(write(tmp_path / "log", "\na\n\nsome prose\n")))


def test_an_empty_log_has_no_requests(tmp_path: Path) -> None:
    assert list(read_trace(write(tmp_path / "log", ""))) == []


def test_the_page_has_the_same_table() -> None:
    rows = [f"| `{each.name}` | {each.written_by} | `{each.form}` |" for each in FORMATS.values()]
    page = (ROOT / "docs/operations/load-testing.md").read_text()
    assert re.findall(r"^\| `[^-].*$", page, re.MULTILINE) == rows
