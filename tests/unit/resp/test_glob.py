from __future__ import annotations

import pytest

from cacheservice.errors import InvalidArgument
from cacheservice.resp.glob import MAX_PATTERN_BYTES, Glob


@pytest.mark.parametrize(
    ("pattern", "prefix", "matching", "others"),
    [
        (b"", b"", [b""], [b"a"]),
        (b"*", b"", [b"", b"\n\xff"], []),
        (b"h?llo", b"h", [b"hello", b"h\nllo"], [b"hllo", b"hello\n"]),
        (b"a*b**bc", b"a", [b"abbc", b"a.bcb.bc"], [b"abc", b"abbcd"]),
        (b"[c-a.]", b"", [b"b", b"."], [b"d", b"-"]),
        (rb"[^a\]]", b"", [b"b", b"\\"], [b"a", b"]"]),
        (b"a[bc", b"a", [b"ab"], [b"a[bc"]),
        (b"[]", b"", [], [b"", b"]", b"[]"]),
        (b"\\*.\\", b"*.\\", [b"*.\\"], [b"a.\\", b"*a\\"]),
    ],
)
def test_patterns(pattern: bytes, prefix: bytes, matching: list[bytes], others: list[bytes]) -> None:
    glob = Glob(pattern)
    assert glob.prefix == prefix
    assert list(filter(glob.matches, matching + others)) == matching


def test_a_long_pattern_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="at most 2048 bytes"):
        Glob(b"a" * (MAX_PATTERN_BYTES + 1))
