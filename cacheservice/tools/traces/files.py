"""Opens access logs: plain files, .gz and .zst."""

from __future__ import annotations

import gzip
import io
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import zstandard

DAMAGED = (EOFError, OSError, UnicodeDecodeError, zlib.error, zstandard.ZstdError)
"""What reading a file raises that is cut off or damaged."""

_HEAD_BYTES = 1 << 16
_CHUNK_BYTES = 1 << 16


@contextmanager
def opened(path: Path) -> Iterator[tuple[bytes, BinaryIO]]:
    """Opens a log. Yields its beginning, and the whole content.

    It is read once from the beginning to the end, so `path` may be a pipe.
    """
    with path.open("rb") as raw:
        content: BinaryIO
        match path.suffix:
            case ".zst":
                content = io.BufferedReader(_ZstdFile(raw))
            case ".gz":
                content = io.BufferedReader(gzip.GzipFile(fileobj=raw))
            case _:
                content = raw
        head = content.read(_HEAD_BYTES)
        yield head, io.BufferedReader(_Joined(head, content), _CHUNK_BYTES)


class _Joined(io.RawIOBase):
    """What was read of a file already, followed by the rest."""

    def __init__(self, head: bytes, rest: BinaryIO) -> None:
        self._head = memoryview(head)
        self._rest = rest

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._head:
            return self._rest.readinto(buffer)  # type: ignore[attr-defined, no-any-return]
        count = min(len(buffer), len(self._head))
        buffer[:count] = self._head[:count]
        self._head = self._head[count:]
        return count


class _ZstdFile(io.RawIOBase):
    """The decompressed content of a .zst file with one or more frames. Raises EOFError if it is truncated."""

    def __init__(self, raw: BinaryIO) -> None:
        self._raw = raw
        self._frame: zstandard.ZstdDecompressionObj | None = None
        self._packed = b""
        self._content = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._content:
            self._packed = self._packed or self._raw.read(_CHUNK_BYTES)
            if not self._packed:
                if self._frame is not None:
                    raise EOFError("the file is cut off")
                return 0
            if self._frame is None:
                self._frame = zstandard.ZstdDecompressor().decompressobj()
            self._content = memoryview(self._frame.decompress(self._packed))
            self._packed = self._frame.unused_data
            if self._frame.eof:
                self._frame = None
        count = min(len(buffer), len(self._content))
        buffer[:count] = self._content[:count]
        self._content = self._content[count:]
        return count
