"""Which bytes count as the text of a file."""

import gzip

import pytest

from cacheservice.util.text_files import NotText, decode_text

TEXT = "größe = 1\r\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_utf_8_is_read_with_and_without_its_mark(encoding: str) -> None:
    assert decode_text(TEXT.encode(encoding)) == TEXT


@pytest.mark.parametrize(
    "content",
    [TEXT.encode("utf-16"), "size".encode("utf-16-le"), TEXT.encode("cp1252"), gzip.compress(b"a", mtime=0)],
)
def test_other_bytes_are_refused_with_the_remedy(content: bytes) -> None:
    with pytest.raises(NotText, match="save it as UTF-8, or unpack it"):
        decode_text(content)
