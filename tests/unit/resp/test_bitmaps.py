"""Bitmaps that are larger than those of the comparison with Valkey."""

from cacheservice.resp.bitmaps import STEP_BYTES
from tests.unit.resp.node import Node

STEP = 8 * STEP_BYTES


def test_commands_work_across_their_steps() -> None:
    node = Node()
    assert node(f"BITFIELD a SET u4 {STEP - 2} 15 SET u1 {2 * STEP + 3} 1") == [0, 0]
    assert [node("BITCOUNT a"), node(f"BITCOUNT a {STEP - 1} -5 BIT")] == [5, 4]
    assert node(f"BITPOS a 1 {STEP + 2} -1 BIT") == 2 * STEP + 3
    assert node("BITOP NOT a a") == 2 * STEP_BYTES + 1
    assert [node("BITPOS a 0"), node("BITCOUNT a")] == [STEP - 2, 2 * STEP + 8 - 5]
    node("SET {a}short 1")
    assert (node("BITOP AND a a {a}short"), node("BITCOUNT a")) == (2 * STEP_BYTES + 1, 3)


def test_a_bitmap_ends_at_max_value_bytes() -> None:
    node = Node()
    node.shard.max_value_bytes = 100
    assert node("SETBIT a 799 1") == 0
    for write in ("SETBIT a 800 1", "SETBIT a 4294967295 0", "BITFIELD a SET u1 0 1 INCRBY u8 793 1"):
        assert "max_value_bytes" in node(write)
    assert (node("GETBIT a 4294967295"), node("BITCOUNT a")) == (0, 1)
