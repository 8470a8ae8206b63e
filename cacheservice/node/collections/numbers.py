"""Reads and writes numbers in native byte order. Compiled, this needs no objects, unlike `struct`."""

from sys import byteorder
from typing import Final

from librt.strings import (
    BytesWriter,
    read_f64_be,
    read_f64_le,
    read_i16_be,
    read_i16_le,
    read_i32_be,
    read_i32_le,
    write_u16_be,
    write_u16_le,
    write_u32_be,
    write_u32_le,
    write_u64_be,
    write_u64_le,
)

IS_LITTLE_ENDIAN: Final = byteorder == "little"


def uint16_at(buffer: bytes, offset: int) -> int:
    signed: int = read_i16_le(buffer, offset) if IS_LITTLE_ENDIAN else read_i16_be(buffer, offset)
    return signed & 0xFFFF


def uint32_at(buffer: bytes, offset: int) -> int:
    signed: int = read_i32_le(buffer, offset) if IS_LITTLE_ENDIAN else read_i32_be(buffer, offset)
    return signed & 0xFFFF_FFFF


def float64_at(buffer: bytes, offset: int) -> float:
    return read_f64_le(buffer, offset) if IS_LITTLE_ENDIAN else read_f64_be(buffer, offset)


def write_uint16(out: BytesWriter, number: int) -> None:
    write_u16_le(out, number) if IS_LITTLE_ENDIAN else write_u16_be(out, number)


def write_uint32(out: BytesWriter, number: int) -> None:
    write_u32_le(out, number) if IS_LITTLE_ENDIAN else write_u32_be(out, number)


def write_uint64(out: BytesWriter, number: int) -> None:
    write_u64_le(out, number) if IS_LITTLE_ENDIAN else write_u64_be(out, number)


def uint32_bytes(number: int) -> bytes:
    out = BytesWriter()
    write_uint32(out, number)
    return out.getvalue()
