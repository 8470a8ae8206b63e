"""The building blocks of an RDB file, the snapshot format of Redis and Valkey: lengths and strings.

Reads piece by piece, so that memory does not depend on the size of the file. Every size in it is checked
before anything is allocated.
"""

from __future__ import annotations

import os
from typing import BinaryIO, Final

from cacheservice.tools.importers.lzf import decompress
from cacheservice.tools.importers.source import SourceFailed

_PIECE_BYTES: Final = 256 * 1024
_INTEGER_BYTES: Final = (1, 2, 4)
"""Sizes of integers that stand for a string, by the number that announces them."""
_LZF: Final = 3
_LARGEST: Final = 2**64


class UnreadableRdb(SourceFailed):
    """The file is damaged, incomplete, or has something that this version does not know."""


class RdbReader:
    """Reads a file from its current position on. All methods raise UnreadableRdb."""

    def __init__(self, file: BinaryIO, piece_bytes: int = _PIECE_BYTES) -> None:
        """`piece_bytes` is how much is read ahead."""
        self._file = file
        self._piece_bytes = piece_bytes
        self._piece = b""
        self._at = 0
        self._next_piece = file.tell()
        """Position in the file after the piece."""
        self._end = file.seek(0, os.SEEK_END)
        file.seek(self._next_piece)

    @property
    def position(self) -> int:
        """Number of bytes before the next one."""
        return self._next_piece - len(self._piece) + self._at

    def take(self, size: int) -> bytes:
        end = self._at + size
        if end <= len(self._piece):
            data = self._piece[self._at : end]
            self._at = end
            return data
        self._check_left(size)
        start = self._piece[self._at :]
        self._piece = self._read(max(self._piece_bytes, size - len(start)))
        self._at = size - len(start)
        if self._at > len(self._piece):
            raise self.error("the file has become shorter")
        return start + self._piece[: self._at]

    def skip(self, size: int) -> None:
        if self._at + size <= len(self._piece):
            self._at += size
            return
        self._check_left(size)
        self.go_to(self.position + size)

    def go_to(self, position: int) -> None:
        self._next_piece = self._file.seek(position)
        self._piece, self._at = b"", 0

    def byte(self) -> int:
        if self._at == len(self._piece):
            return self.take(1)[0]
        self._at += 1
        return self._piece[self._at - 1]

    def length(self) -> int:
        """Reads a length, which is also how most other numbers are written."""
        first = self.byte()
        if first < 0x40:
            return first
        if first < 0x80:
            return (first & 0x3F) << 8 | self.byte()
        if first == 0x80:
            return int.from_bytes(self.take(4))
        if first == 0x81:
            return int.from_bytes(self.take(8))
        raise self.error(f"there is no length that begins with {first:#x}")

    def string(self) -> bytes:
        """Reads a string of any size, as a key is."""
        return self.string_up_to(_LARGEST) or b""

    def string_up_to(self, most: int) -> bytes | None:
        """Reads a string of at most `most` bytes. Skips a larger one, and returns None."""
        encoding, size, whole = self._start_of_string()
        if whole > most:
            self.skip(size)
            return None
        data = self.take(size)
        if encoding is None:
            return data
        if encoding != _LZF:
            return b"%d" % int.from_bytes(data, "little", signed=True)
        try:
            return decompress(data, whole)
        except ValueError as error:
            raise self.error(str(error)) from None

    def skip_string(self) -> None:
        _, size, _ = self._start_of_string()
        self.skip(size)

    def error(self, problem: str) -> UnreadableRdb:
        return UnreadableRdb(f"{problem}, at byte {self.position}")

    def _start_of_string(self) -> tuple[int | None, int, int]:
        """Returns how the string is encoded (None: as it is), and its size in the file and in memory."""
        first = self.byte()
        if first < 0xC0:
            self._at -= 1
            size = self.length()
            return None, size, size
        encoding = first & 0x3F
        if encoding < len(_INTEGER_BYTES):
            return encoding, _INTEGER_BYTES[encoding], _INTEGER_BYTES[encoding]
        if encoding == _LZF:
            return encoding, self.length(), self.length()
        raise self.error(f"there is no string that begins with {first:#x}")

    def _read(self, size: int) -> bytes:
        data = self._file.read(size)
        self._next_piece += len(data)
        return data

    def _check_left(self, size: int) -> None:
        if size > self._end - self.position:
            raise self.error("the file ends too early")
