"""The file of a shard that was receiving slots."""

from pathlib import Path

import pytest

from tests.e2e.importers.rdb_files import opened, read


def text(data: bytes) -> bytes:
    return bytes([len(data)]) + data


TASK = b"REDIS0014\xfa" + text(b"cluster-asm-task")
SLOT_OF_A = (0x4000 | 15495).to_bytes(2)


@pytest.mark.parametrize(
    ("head", "is_arriving"),
    [
        (b"VALKEY080\xf3" + text(b"job") + bytes([2, 1, 3]) + SLOT_OF_A * 2, True),
        (TASK + text(b"1:2:3:import:accumulate-buffer:1-3 15495-15495"), True),
        (TASK + text(b"1:2:3:migrate:send-stream:15495-15495"), False),
    ],
    ids=["valkey", "redis", "sender"],
)
def test_arriving_slots_are_left_out_and_named(head: bytes, is_arriving: bool, tmp_path: Path) -> None:
    keys, path = [b"a", b"x{a}{b}", b"{}{a}", b"{a", b"b"], tmp_path / "dump.rdb"
    path.write_bytes(head + b"".join(b"\0" + text(key) + text(b"v") for key in keys) + b"\xff" + bytes(8))
    source = opened(path)
    assert list(read(source)[0]) == (keys[2:] if is_arriving else keys)
    assert any("(1-3, 15495)" in gap for gap in source.gaps) == is_arriving
