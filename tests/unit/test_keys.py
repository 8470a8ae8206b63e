"""The conversion between Redis's binary names and text."""

from itertools import product

from cacheservice.keys import RESERVED, escape, prefix_to_text, to_bytes, to_text, unescape

PIECES = [b"", b"\0", b"a", b"\xc3", b"\xa9", b"\xff", b"\xed\xb2\x80", RESERVED.encode(), escape(b"\xff")]
NAMES = sorted({b"".join(pieces) for pieces in product(PIECES, repeat=3)})


def test_every_name_comes_back_unchanged() -> None:
    for name in NAMES:
        text = to_text(name)
        assert text
        assert RESERVED not in text
        assert escape(name) == text.encode()
        assert to_bytes(text) == unescape(escape(name)) == name


def test_ordinary_text_is_not_changed() -> None:
    for text in ("user:{1}", "\0tags\0a", "größe", "\N{GRINNING FACE}", "\ue000", "%ff\\xff"):
        assert to_text(text.encode()) == text


def test_a_key_begins_with_the_text_of_each_prefix_of_its_name() -> None:
    for name in NAMES:
        assert all(to_text(name).startswith(prefix_to_text(name[:end])) for end in range(len(name) + 1))
    assert prefix_to_text(b"\xacuser:\xc3") == to_text(b"\xacuser:")


def test_the_empty_name_sorts_first_and_byte_ff_last() -> None:
    names = [b"", b"\0", b"\0\0", b"\0\0a", b"\0a", b"a", "a\N{GRINNING FACE}".encode(), b"a\xff", b"b"]
    assert sorted(names, key=escape) == names
