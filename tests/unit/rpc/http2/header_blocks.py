"""Reads header blocks, and compares the result with the fields that were encoded."""

import math
import re

import pytest

from cacheservice.rpc.http2.header_reader import HeaderBlock, HeaderReader, Malformed, checked, is_common
from cacheservice.rpc.http2.headers import TIMEOUT_UNITS


def read(reader: HeaderReader, block: bytes) -> HeaderBlock:
    found = reader.read(block, is_last=True)
    assert found is not None
    return found


def expect(found: HeaderBlock, fields: list[tuple[str, str]]) -> None:
    assert [(field.name, field.value) for field in found.fields] == fields
    assert found.by_name() == dict(fields)
    assert found.size == sum(32 + len(name) + len(value) for name, value in fields)
    assert found.traceparent == dict(fields).get("traceparent", "")
    timeout, invalid = math.inf, {}
    for name, value in fields:
        if name == "grpc-timeout" and re.fullmatch("[0-9]{1,8}[HMSmun]", value):
            timeout = int(value[:-1]) * TIMEOUT_UNITS[value[-1]]
        elif name == "grpc-timeout":
            invalid[name] = value
    assert found.timeout == timeout
    try:
        request = checked(fields)
    except Malformed:
        with pytest.raises(Malformed):
            found.common.request()
    else:
        assert (
            found.common.request() == {name: request[name] for name in filter(is_common, request)} | invalid
        )
