"""String commands that Valkey lacks, or whose compiled code could differ from the interpreted one."""

import pytest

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


DIGEST_OF_V = "f7042be43fb80714"
"""As Redis 8.8 returns it."""
OTHER = "0" * 16


def test_a_digest_has_sixteen_digits() -> None:
    node = Node()
    node("MSET {a}v v {a}z 7")
    node("RPUSH list v")
    assert [node(f"DIGEST {key}") for key in ("{a}v", "{a}z", "none")] == [
        DIGEST_OF_V.encode(),
        b"06eed105b82285fa",
        None,
    ]
    assert node("DIGEST list").startswith("WRONGTYPE")


@pytest.mark.parametrize(
    ("condition", "holds"),
    [
        *[("IFEQ v", True), ("IFEQ w", False), ("IFNE v", False), ("ifne w", True)],
        *[(f"IFDEQ {DIGEST_OF_V.upper()}", True), (f"IFDEQ {OTHER}", False)],
        *[(f"IFDNE {DIGEST_OF_V}", False), (f"IFDNE {OTHER}", True)],
    ],
)
def test_set_and_delex_compare_a_value_or_its_digest(condition: str, holds: bool) -> None:
    node = Node()
    assert node(f"DELEX a {condition}") == 0
    assert node(f"SET a new {condition}") == (b"OK" if "NE" in condition.upper() else None)
    node("SET a v")
    assert (node(f"SET a new {condition} GET"), node("GET a")) == (b"v", b"new" if holds else b"v")
    node("SET a v")
    assert (node(f"DELEX a {condition}"), node("EXISTS a")) == (holds, not holds)


def test_comparisons_have_the_errors_of_redis() -> None:
    node = Node()
    node("SET a v")
    node("RPUSH list v")
    assert node("SET a w IFNE x NX") == node("SET a w IFEQ v IFNE x") == "ERR syntax error"
    assert (
        node("SET a w IFDNE 0") == node("DELEX a IFDNE 0") == "ERR must be exactly 16 hexadecimal characters"
    )
    assert node("DELEX a IF v") == "ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"
    assert node("DELEX a IFEQ") == "ERR wrong number of arguments for 'delex' command"
    assert node("SET list w IFNE x").startswith("WRONGTYPE")
    assert node("DELEX list IFNE x") == "ERR Key should be of string type if conditions are specified"
    assert [node("GET a"), node("DELEX list"), node("DELEX list")] == [b"v", 1, 0]
