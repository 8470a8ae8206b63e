"""String commands whose compiled code could differ from the interpreted one."""

from __future__ import annotations

from tests.unit.resp.test_collections import Node


def test_a_range_that_ends_before_its_start_is_empty() -> None:
    node = Node()
    node("SET a abcdef")
    assert node("GETRANGE a 4 1") == b""
    assert node("GETRANGE a 9 -5") == b""
