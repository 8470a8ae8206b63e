"""String commands that Valkey lacks, or whose compiled code could differ from the interpreted one."""

from __future__ import annotations

from tests.unit.resp.node import Node


def test_a_range_that_ends_before_its_start_is_empty() -> None:
    node = Node()
    node("SET a abcdef")
    assert node("GETRANGE a 4 1") == b""
    assert node("GETRANGE a 9 -5") == b""


def test_increx_is_a_fixed_window_limiter() -> None:
    node, limit = Node(), "INCREX a BYINT %d UBOUND 5 EX 10 ENX"
    assert (node(limit % 6), node("EXISTS a")) == ([0, 0], 0)
    assert node(limit % 3) == [3, 3]
    node.clock.advance(4_000)
    assert [node(limit % 3), node(limit % 1), node(limit % 3 + " SATURATE")] == [[3, 0], [4, 1], [5, 1]]
    assert (node("INCREX a UBOUND 5 EX 99"), node("TTL a")) == ([5, 0], 6)
    assert (node("INCREX a"), node("TTL a")) == ([6, 1], 6)
    assert (node("INCREX a EX 99"), node("TTL a")) == ([7, 1], 99)
    assert (node("INCREX a BYINT -7 PERSIST"), node("TTL a"), node("GET a")) == ([0, -7], -1, b"0")
    assert (node("INCREX a PXAT 1"), node("EXISTS a")) == ([1, 1], 0)


def test_increx_keeps_to_the_range_of_its_type() -> None:
    node, most = Node(), 2**63 - 1
    node(f"SET a {most - 1}")
    assert [node("INCREX a BYINT 5"), node("INCREX a BYINT 5 SATURATE")] == [[most - 1, 0], [most, 1]]
    assert "overflow" in node("INCREX a UBOUND -9 SATURATE")
    assert node("GET a") == b"%i" % most
    assert node("INCREX b BYFLOAT -2.5 LBOUND -1.25 SATURATE") == [-1.25, -1.25]
    assert node("GET b") == b"-1.25"
    for options in ("", "BYFLOAT inf", "BYFLOAT 1 ENX", "BYFLOAT 1 LBOUND 2 UBOUND 1", "BYINT 1 BYFLOAT 1"):
        assert node(f"INCREX b {options}").startswith("ERR ")
