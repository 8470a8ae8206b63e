import gzip
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard

from cacheservice.tools.traces.formats import read_trace
from cacheservice.tools.traces.request import Request

TEXT = "a\nb,10\nc,,5\nd,1,2.5,set\ne,,,delete\n"
REQUESTS = [
    Request("a", None, 0, "get"),
    Request("b", 10, 0, "get"),
    Request("c", None, 5, "get"),
    Request("d", 1, 2.5, "set"),
    Request("e", None, 0, "delete"),
]


@pytest.mark.parametrize("name", ["t.csv", "t.csv.gz", "t.csv.zst"])
def test_reads_files_of_every_kind(tmp_path: Path, name: str) -> None:
    path = tmp_path / name
    match path.suffix:
        case ".gz":
            path.write_bytes(gzip.compress(TEXT.encode()))
        case ".zst":
            path.write_bytes(zstandard.compress(TEXT.encode()))
        case _:
            path.write_text(TEXT)
    assert list(read_trace(path)) == REQUESTS
    assert list(read_trace(path, 2)) == REQUESTS[:2]


HEADER = "key,size,ttl,op\n"
SAVED = {
    "a mark and CRLF": "\ufeff" + TEXT.replace("\n", "\r\n"),
    "CR": TEXT.replace("\n", "\r"),
    "semicolons": TEXT.replace(",", ";").replace(".", ","),
    "tabs": TEXT.replace(",", "\t"),
    "spaces": TEXT.replace(",", ", "),
    "quotes": "".join('"' + line.replace(",", '","') + '"\n' for line in TEXT.split()),
    "capitals": TEXT.replace("set", "SET").replace("delete", "Delete"),
    "empty lines": "\n" + TEXT.replace("\n", "\n \n,,,\n"),
    "no last line end": TEXT.rstrip(),
    "a header": HEADER + TEXT,
    "a title": "Reads of Monday,,,\n\n" + HEADER.upper() + TEXT,
    "joined files": HEADER + TEXT.replace("c,", HEADER + "c,"),
    "Excel's delimiter": "sep=;\n" + TEXT.replace(",", ";"),
    "another order": "op;key;ttl;size\n;a\n;b;;10\n;c;5\nset;d;2.5;1\ndelete;e\n",
}


def saved(folder: Path, text: str, encoding: str = "utf-8") -> Path:
    (path := folder / "t.csv").write_bytes(text.encode(encoding))
    return path


@pytest.mark.parametrize("how", SAVED)
def test_a_log_is_read_however_it_was_saved(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    assert list(read_trace(saved(tmp_path, SAVED[how]))) == REQUESTS
    assert not caplog.messages


@pytest.mark.parametrize("name", [None, "keys", "redis"])
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp1252"])
def test_another_encoding_is_refused(tmp_path: Path, encoding: str, name: str | None) -> None:
    with pytest.raises(ValueError, match="save it as UTF-8, or unpack it"):
        list(read_trace(saved(tmp_path, "é\n" + TEXT, encoding), name=name))


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("user:{n}", "no key repeats"),
        ("2027-01-05T10:00:0{few},7,120", "look like times"),
        ("180000000{few}.25,7,120", "look like times"),
        ("180000000{few}0,7,120", "look like times"),
        ("user:{few}|120", "look like whole lines"),
        ("user:{few};ada;DE", "look like whole lines"),
        ("user:{few};120", "may end the key"),
    ],
)
def test_a_doubtful_log_is_questioned(
    tmp_path: Path, line: str, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    text = "".join(line.format(n=n, few=n // 3) + "\n" for n in range(12))
    assert len(list(read_trace(saved(tmp_path, text), name="keys"))) == 12
    assert [words in message for message in caplog.messages] == [True]


def test_other_columns_and_sums_are_named(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    path = saved(tmp_path, "key,command,size\na,SET,5\nTotal,,5\n")
    assert list(read_trace(path)) == [Request("a", 5, 0, "get")]
    assert "the column 'command': 1; rows that begin with Total" in caplog.text


@pytest.mark.parametrize("name", [None, "keys"])
def test_a_web_servers_log_is_named(tmp_path: Path, name: str | None) -> None:
    line = '192.0.2.1 - - [05/Jan/2027:10:00:00 +0000] "GET /users/1 HTTP/1.1" 200 120\n'
    with pytest.raises(ValueError, match="is a web server's log"):
        list(read_trace(saved(tmp_path, line), name=name))


@pytest.mark.parametrize(
    ("line", "cause"),
    [('"a,1', "quote"), ("a;1.500", "the size"), ("a;1;1,500", "the ttl"), ("a;1;2;x", "op")],
)
def test_the_wrong_cell_is_named(tmp_path: Path, line: str, cause: str) -> None:
    with pytest.raises(ValueError, match=f"line 2: .*{cause}"):
        list(read_trace(saved(tmp_path, f"key;size;ttl;op\n{line}\n")))


def test_reads_several_frames(tmp_path: Path) -> None:
    path = tmp_path / "t.csv.zst"
    path.write_bytes(zstandard.compress(b"a\n") + zstandard.compress(b"b\n"))
    assert [request.key for request in read_trace(path)] == ["a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["t.csv.gz", "t.csv.zst"])
@pytest.mark.parametrize(
    "damage", [lambda packed: packed[: len(packed) // 2], lambda packed: b"junk" + packed]
)
def test_a_file_that_is_cut_off_or_damaged_is_no_shorter_log(
    tmp_path: Path, name: str, damage: Callable[[bytes], bytes]
) -> None:
    text = "".join(f"k{number},{number * 7919 % 1000}\n" for number in range(100_000)).encode()
    packed = gzip.compress(text) if name.endswith(".gz") else zstandard.compress(text)
    path = tmp_path / name
    path.write_bytes(packed)
    assert sum(1 for _ in read_trace(path)) == 100_000
    path.write_bytes(damage(packed))
    with pytest.raises(ValueError, match="cannot be read to its end"):
        list(read_trace(path))


def test_a_log_that_is_no_text(tmp_path: Path) -> None:
    path = tmp_path / "t.csv"
    path.write_bytes(b"a\nb\n\xff\xfe\n")
    with pytest.raises(ValueError, match="cannot be read"):
        list(read_trace(path))


@pytest.mark.parametrize(
    "line",
    [
        *("a,x", "a,1,y", "a,1,2,fly", "a,-1", "a,1,-2", "a,1,2,get,more", ",1"),
        *("a,99999999999999", "a,1,nan", "a,1,inf", "a,1,1e300"),
    ],
)
def test_names_the_line_that_is_wrong(tmp_path: Path, line: str) -> None:
    path = tmp_path / "t.csv"
    path.write_text(f"fine\n{line}\n")
    with pytest.raises(ValueError, match="line 2"):
        list(read_trace(path))
