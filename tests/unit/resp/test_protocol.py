import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cacheservice.resp import protocol
from cacheservice.resp.protocol import LARGE_ARGUMENT_BYTES, Parser, encode, format_double
from tests.fuzz.resp import parsed


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (b"*2\r\n$3\r\nGET\r\n$0\r\n\r\nPING\n", [[b"GET", b""], [b"PING"]]),
        (b"*0\r\n*-1\r\n\r\n", []),
        (b" a 'b \\'' \"\\x41\\n\" ''\r\n", [[b"a", b"b '", b"A\n", b""]]),
        (b'a "b"c\r\n', ["unbalanced quotes in request"]),
        (b"*11\r\n", ["invalid multibulk length: the command is too large"]),
        (b"*1\r\n$513\r\n", ["invalid bulk length: the command is too large"]),
        (b"*1\r\n$-1\r\n", ["invalid bulk length"]),
        (b"*2\r\n$300\r\n" + b"a" * 300 + b"\r\n$300\r\n", ["invalid bulk length: the command is too large"]),
        (b"*1\r\n:1\r\n", ["expected '$', got ':'"]),
        (b"*1\r\n$1\r\nab\r\n", ["invalid CRLF in request"]),
        (b"\n" * 1001, ["too many empty commands"]),
        (b"a" * 512, ["too big inline request"]),
    ],
    ids=lambda value: repr(value)[:24],
)
def test_requests_are_parsed_however_they_are_split(data: bytes, expected: list[object]) -> None:
    for step in (1, 2, 7, len(data)):
        assert parsed(data, step) == expected


def test_input_may_arrive_before_earlier_commands_are_taken() -> None:
    data = b"a\nb c\n*1\r\n$1\r\nd\r\ne\n"
    for cut in range(2, len(data)):
        parser = Parser(512)
        parser.feed(data[:cut])
        assert parser.next_command() == [b"a"]
        parser.feed(data[cut:])
        assert list(iter(parser.next_command, None)) == [[b"b", b"c"], [b"d"], [b"e"]]


_LARGE = bytes(range(256)) * (2 * LARGE_ARGUMENT_BYTES // 256)
_COMMANDS = [[b"mset", b"a", _LARGE, _LARGE[1:], b"b"], [b"echo", _LARGE], [b"ping"]]
_STREAM = b"".join(encode(command, 2) for command in _COMMANDS)
_CUTS = st.builds(lambda n, offset: n * len(_LARGE) // 2 + offset, st.integers(0, 6), st.integers(0, 100))


@given(st.dictionaries(_CUTS, st.booleans()))
def test_large_arguments_arrive_however_they_are_cut(parses_at: dict[int, bool]) -> None:
    parser, commands, start = Parser(1 << 20), list[list[bytes]](), 0
    for end, parses in sorted((parses_at | {1 << 20: True}).items()):
        parser.feed(_STREAM[start:end])
        start = end
        if parses:
            commands += iter(parser.next_command, None)
    assert commands == _COMMANDS
    assert parser.held_bytes() == 0


def test_a_large_argument_is_counted_and_copied_once() -> None:
    parser, piece = Parser(2 << 20), bytes(10_000)
    parser.feed(b"*1\r\n$1000000\r\n")
    tracemalloc.start()
    try:
        for count in range(100):
            assert parser.next_command() is None
            assert 0 <= parser.held_bytes() - count * len(piece) < 100
            parser.feed(piece)
        parser.feed(b"\r\n")
        assert parser.next_command()
        assert tracemalloc.get_traced_memory()[1] < 1_500_000
    finally:
        tracemalloc.stop()
    assert parser.command_bytes > 1_000_000


@pytest.mark.parametrize("step", [7, 10_000, 1 << 20])
def test_the_values_of_a_command_beyond_the_limit_are_dropped_as_they_arrive(step: int) -> None:
    parser, commands = Parser(512), []
    parser.find_values = lambda _: slice(2, None, 2)
    data = encode([b"mset", b"a", bytes(350), b"b", _LARGE, b"c", b"v"], 2) + encode([b"set", b"a", b"v"], 2)
    for at in range(0, len(data), step):
        parser.feed(data[at : at + step])
        commands += [(each, parser.is_abridged) for each in iter(parser.next_command, None)]
        assert parser.held_bytes() < 600
    assert commands == [([b"mset", b"a", b"", b"b", b"", b"c", b""], True), ([b"set", b"a", b"v"], False)]
    parser.feed(encode([b"mset", *[b"k" * 100, b"v"] * 4], 2))
    for _ in range(2):
        with pytest.raises(protocol.ProtocolError, match="too large"):
            parser.next_command()


def test_a_large_argument_must_end_with_crlf() -> None:
    parser = Parser(1 << 20)
    parser.feed(b"*1\r\n$%d\r\n" % len(_LARGE))
    assert parser.next_command() is None
    parser.feed(_LARGE + b"ab")
    for _ in range(2):
        with pytest.raises(protocol.ProtocolError, match="CRLF"):
            parser.next_command()


@pytest.mark.parametrize(
    ("reply", "resp2", "resp3"),
    [
        ([None, protocol.NULL_ARRAY, True], "*3 $-1 *-1 :1 ", "*3 _ _ #t "),
        (protocol.Map([b"a", 1]), "*2 $1 a :1 ", "%1 $1 a :1 "),
        (protocol.Pairs([b"a", 1.5]), "*2 $1 a $3 1.5 ", "*1 *2 $1 a ,1.5 "),
        (protocol.Push([protocol.Set([])]), "*1 *0 ", ">1 ~0 "),
        (protocol.Verbatim("a"), "$1 a ", "=5 txt:a "),
    ],
)
def test_replies_are_encoded_in_resp2_and_resp3(reply: object, resp2: str, resp3: str) -> None:
    assert [encode(reply, version).decode().replace("\r\n", " ") for version in (2, 3)] == [resp2, resp3]


def test_an_error_is_one_line() -> None:
    assert encode(protocol.Error("ERR a\r\nb"), 2) == b"-ERR a  b\r\n"


def test_doubles_are_formatted_without_loss() -> None:
    for text in (b"3", b"0.00001", b"1.234e-4", b"1e+20", b"-inf", b"3.141592653589793"):
        assert format_double(float(text)) == text
