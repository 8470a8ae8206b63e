"""Reads header blocks, and compares the result with the fields that were encoded."""

from __future__ import annotations

import math

from cacheservice.rpc.http2.header_reader import HeaderBlock, HeaderReader
from cacheservice.rpc.http2.headers import parse_timeout


def read(reader: HeaderReader, block: bytes) -> HeaderBlock:
    found = reader.read(block, is_last=True)
    assert found is not None
    return found


def expect(found: HeaderBlock, fields: list[tuple[str, str]]) -> None:
    timeouts = [value for name, value in fields if name == "grpc-timeout"]
    seconds = parse_timeout(timeouts[-1]) if timeouts else None
    if seconds is not None:
        fields = [field for field in fields if field[0] != "grpc-timeout"]
    assert found.timeout == (math.inf if seconds is None else seconds)
    assert found.common.fields == fields
    assert found.common.by_name == dict(fields)
