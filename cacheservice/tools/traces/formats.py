"""The formats of access logs that can be read, and how they are told apart."""

from __future__ import annotations

import gzip
import io
import logging
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, Final

import zstandard

from cacheservice.tools.traces.keys import KEYS
from cacheservice.tools.traces.memcached import MEMCACHED
from cacheservice.tools.traces.redis import REDIS
from cacheservice.tools.traces.request import Ignored, LogFormat, NotARequest, Request, lines_of, shown_line
from cacheservice.tools.traces.research import ARC, CACHELIB, LIRS, ORACLE_GENERAL, TWITTER

FORMATS: Final = {
    each.name: each for each in (KEYS, REDIS, MEMCACHED, ORACLE_GENERAL, TWITTER, CACHELIB, LIRS, ARC)
}

_MAX_KINDS: Final = 100
"""Number of kinds of Ignored that are counted separately."""

_log = logging.getLogger(__name__)

DAMAGED = (EOFError, OSError, UnicodeDecodeError, zlib.error, zstandard.ZstdError)
"""What reading a file raises that is cut off or damaged."""

_HEAD_BYTES = 1 << 16
_CHUNK_BYTES = 1 << 16


def read_trace(
    path: Path, limit: int | None = None, name: str | None = None, ignored: Counter[str] | None = None
) -> Iterator[Request]:
    """Yields the log's requests, at most `limit`, while it reads. `path` is plain, .gz or .zst.

    `name` is that of the format; without it, the format is detected. Raises ValueError if that is not
    possible, for the first line that is not of the format, and for damaged or truncated files.

    Commands that would change the result and are not yielded are counted in `ignored`, and in a warning at
    the end.
    """
    ignored = Counter() if ignored is None else ignored
    try:
        with opened(path) as (head, content):
            if not head:
                return
            form = detected(path, head) if name is None else FORMATS[name]
            yield from islice(_requests(form.read(content), ignored), limit)
    except NotARequest as error:
        raise ValueError(f"{path}, {error} is not of the format {form.name}: {form.form}") from None
    except DAMAGED as error:
        raise ValueError(f"{path} cannot be read to its end: {error}") from None
    if ignored:
        counts = "; ".join(f"{what}: {count:,}" for what, count in ignored.most_common())
        _log.warning("warning: the result may be off, because these were ignored in %s: %s", path, counts)


def _requests(found: Iterator[Request | Ignored], ignored: Counter[str]) -> Iterator[Request]:
    for each in found:
        if isinstance(each, Request):
            yield each
        else:
            ignored[each.what if each.what in ignored or len(ignored) < _MAX_KINDS else "others"] += (
                each.times
            )


def detected(path: Path, head: bytes) -> LogFormat:
    """Returns the only format that a log with this beginning can have.

    Raises ValueError if there is none, or if there are several.
    """
    found = [each for each in FORMATS.values() if each.matches(head)]
    if len(found) == 1:
        return found[0]
    where = "" if found else _first_strange_line(head)
    what = "may have several formats" if found else "has none of the formats that can be detected"
    known = "; ".join(f"{each.name} ({each.written_by})" for each in found or FORMATS.values())
    raise ValueError(f"{path}{where} {what}. --format names the right one: {known}")


def _first_strange_line(head: bytes) -> str:
    """Returns the place of the first line that does not go with the first one; "" if there is none."""
    lines = lines_of(head)
    possible = [each for each in FORMATS.values() if lines and each.matches(lines[0].encode())]
    for number, line in enumerate(lines, 1):
        if not any(each.matches(line.encode()) for each in possible):
            return f", line {number}: {shown_line(line)}"
    return ""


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
