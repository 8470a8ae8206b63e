"""Reads numbers in native byte order. Compiled, this needs no objects, unlike `struct` and `memoryview`."""

from __future__ import annotations

from sys import byteorder
from typing import Final

from librt.strings import read_f64_be, read_f64_le, read_i16_be, read_i16_le, read_i32_be, read_i32_le

IS_LITTLE_ENDIAN: Final = byteorder == "little"


def uint16_at(buffer: bytes, offset: int) -> int:
    signed: int = read_i16_le(buffer, offset) if IS_LITTLE_ENDIAN else read_i16_be(buffer, offset)
    return signed & 0xFFFF


def uint32_at(buffer: bytes, offset: int) -> int:
    signed: int = read_i32_le(buffer, offset) if IS_LITTLE_ENDIAN else read_i32_be(buffer, offset)
    return signed & 0xFFFF_FFFF


def float64_at(buffer: bytes, offset: int) -> float:
    return read_f64_le(buffer, offset) if IS_LITTLE_ENDIAN else read_f64_be(buffer, offset)
