import fnmatch
from itertools import product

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
def test_a_pattern_has_a_prefix_and_matches_only_its_keys(
    pattern: bytes, prefix: bytes, matching: list[bytes], others: list[bytes]
) -> None:
    glob = Glob(pattern)
    assert glob.prefix == prefix
    assert list(filter(glob.matches, matching + others)) == matching == glob.select(matching + others)


def test_a_long_pattern_is_refused() -> None:
    with pytest.raises(InvalidArgument, match="at most 6144 bytes"):
        Glob(b"a" * (MAX_PATTERN_BYTES + 1))


@pytest.mark.parametrize("pattern", [b"".join(b"*%d" % n for n in range(65)), b"*%b*" % (b"?" * 41)])
def test_a_costly_pattern_is_refused(pattern: bytes) -> None:
    with pytest.raises(InvalidArgument, match="stars"):
        Glob(pattern)


def test_short_patterns_match_as_in_fnmatch() -> None:
    names = [bytes(name) for size in range(4) for name in product(b"ab", repeat=size)]
    for pattern in map(bytes, product(b"a?*", repeat=5)):
        assert list(filter(Glob(pattern).matches, names)) == fnmatch.filter(names, pattern)
        assert Glob(pattern).select(names) == fnmatch.filter(names, pattern)
