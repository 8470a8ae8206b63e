"""Opens an access log, detects its format, and reads its requests."""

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
from cacheservice.tools.traces.request import (
    Ignored,
    LogFormat,
    MalformedRecord,
    Request,
    lines_of,
    quote_line,
)
from cacheservice.tools.traces.research import ARC, CACHELIB, LIRS, ORACLE_GENERAL, TWITTER

FORMATS: Final = {
    each.name: each for each in (KEYS, REDIS, MEMCACHED, ORACLE_GENERAL, TWITTER, CACHELIB, LIRS, ARC)
}

_MAX_KINDS: Final = 100
"""Maximum number of distinct descriptions under which ignored commands are counted."""

_log = logging.getLogger(__name__)

READ_ERRORS = (EOFError, OSError, UnicodeDecodeError, zlib.error, zstandard.ZstdError)
"""Exceptions from reading a truncated or corrupt log file."""

_HEAD_BYTES = 1 << 16
_CHUNK_BYTES = 1 << 16


def read_trace(
    path: Path,
    limit: int | None = None,
    name: str | None = None,
    ignored: Counter[str] | None = None,
    *,
    follows_ttls: bool = False,
) -> Iterator[Request]:
    """Streams up to `limit` requests from a plain, .gz or .zst access log.

    `name` selects the format, which is detected by default. Raises ValueError for an unknown format, a
    malformed line, or a corrupt or truncated file.

    Unsupported commands that could affect the result are counted in `ignored`, and logged as a warning.
    """
    ignored = Counter() if ignored is None else ignored
    try:
        with open_log(path) as (head, content):
            if not head:
                return
            form = detect_format(path, head) if name is None else FORMATS[name]
            found = form.read(content) if follows_ttls else map(_without_ttl_changes, form.read(content))
            yield from islice(_requests(found, ignored), limit)
    except MalformedRecord as error:
        raise ValueError(f"{path}, {error} is not of the format {form.name}: {form.form}") from None
    except READ_ERRORS as error:
        raise ValueError(f"{path} cannot be read to its end: {error}") from None
    if ignored:
        counts = "; ".join(f"{description}: {count:,}" for description, count in ignored.most_common())
        _log.warning("warning: the result may be off, because these were ignored in %s: %s", path, counts)


def _without_ttl_changes(found: Request | Ignored) -> Request | Ignored:
    if isinstance(found, Ignored) or found.op not in ("change", "expire"):
        return found
    return found._replace(op="set") if found.op == "change" else Ignored("EXPIRE")


def _requests(found: Iterator[Request | Ignored], ignored: Counter[str]) -> Iterator[Request]:
    for each in found:
        if isinstance(each, Request):
            yield each
        else:
            ignored[
                each.description if each.description in ignored or len(ignored) < _MAX_KINDS else "others"
            ] += each.times


def detect_format(path: Path, head: bytes) -> LogFormat:
    """Returns the only format that a log with this beginning can have.

    Raises ValueError if there is none, or if there are several.
    """
    found = [each for each in FORMATS.values() if each.matches(head)]
    if len(found) == 1:
        return found[0]
    where = "" if found else _first_mismatch(head)
    description = "may have several formats" if found else "has none of the formats that can be detected"
    known = "; ".join(f"{each.name} ({each.written_by})" for each in found or FORMATS.values())
    raise ValueError(f"{path}{where} {description}. --format names the right one: {known}")


def _first_mismatch(head: bytes) -> str:
    """Describes the first line that does not match the format of line 1, for an error; "" if all match."""
    lines = lines_of(head)
    possible = [each for each in FORMATS.values() if lines and each.matches(lines[0].encode())]
    for number, line in enumerate(lines, 1):
        if not any(each.matches(line.encode()) for each in possible):
            return f", line {number}: {quote_line(line)}"
    return ""


@contextmanager
def open_log(path: Path) -> Iterator[tuple[bytes, BinaryIO]]:
    """Opens and decompresses a log. Yields its first 64 KiB, and a stream of its whole content.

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
        yield head, io.BufferedReader(_PrefixedReader(head, content), _CHUNK_BYTES)


class _PrefixedReader(io.RawIOBase):
    """A stream that replays bytes already read from a file, and then continues with the file."""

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
