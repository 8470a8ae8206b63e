"""The parser of Redis commands stays within its bound, and does not depend on how its input is fragmented."""

from collections.abc import Iterator

from cacheservice.resp.protocol import Parser, ProtocolError, encode

MAX_BYTES = 512


def parsed(data: bytes, step: int, max_bytes: int = MAX_BYTES) -> list[list[bytes] | str]:
    """Feeds `step` bytes at a time. Returns the commands, and last the error, if any."""
    parser = Parser(max_bytes)
    commands: list[list[bytes] | str] = []
    for at in range(0, len(data), step):
        parser.feed(data[at : at + step])
        try:
            commands.extend(iter(parser.next_command, None))
        except ProtocolError as error:
            try:
                parser.next_command()
            except ProtocolError as again:
                if again.args == error.args:
                    return [*commands, str(error)]
            raise AssertionError("the parser went on after an error") from error
        assert parser.held_bytes() <= max_bytes + 16
    return commands


def parse_commands(data: bytes) -> None:
    whole = parsed(data[1:], len(data) + 1)
    assert parsed(data[1:], 1 + sum(data[:1])) == whole
    commands = [each for each in whole if isinstance(each, list)]
    assert parsed(b"".join(encode(each, 2) for each in commands), 1 << 20, 1 << 20) == commands


def seeds() -> Iterator[bytes]:
    yield b"\0" + encode([b"SET", b"", b"\r\n" * 100], 2) + b"*0\r\n*-1\r\n" + encode([b"PING"], 2)
    yield b"\2PING\r\n\nSET 'a\\'b' \"\\x00\\n\"\r\n"
