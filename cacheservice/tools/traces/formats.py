"""Opens an access log, detects its format, and reads its requests."""

import gzip
import io
import logging
import re
import zlib
from collections import Counter
from collections.abc import Iterator
from compression import zstd
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, Final

from cacheservice.tools.traces.keys import KEYS, is_log
from cacheservice.tools.traces.lists import LIST, PRINTED
from cacheservice.tools.traces.memcached import MEMCACHED
from cacheservice.tools.traces.redis import REDIS
from cacheservice.tools.traces.request import (
    Ignored,
    LogFormat,
    MalformedRecord,
    Request,
    lines_of,
    quote_line,
    split_lines,
)
from cacheservice.tools.traces.research import ARC, CACHELIB, LIRS, ORACLE_GENERAL, TWITTER
from cacheservice.util.text_files import NotText, decode_text

FORMATS: Final = {
    each.name: each for each in (KEYS, REDIS, MEMCACHED, ORACLE_GENERAL, TWITTER, CACHELIB, LIRS, ARC, LIST)
}

_MAX_KINDS: Final = 100
"""Maximum number of distinct descriptions under which ignored commands are counted."""

_log = logging.getLogger(__name__)

READ_ERRORS = (EOFError, OSError, zlib.error, zstd.ZstdError)
"""Exceptions from reading a truncated or corrupt log file."""

_HEAD_BYTES = 1 << 16
_CHUNK_BYTES = 1 << 16
_FEW_REQUESTS: Final = 10
_REMEMBERED_KEYS: Final = 200_000
_WEB_REQUEST: Final = re.compile(r'"[A-Z]{3,7} \S+ HTTP/[\d.]+"|^#Fields: ')


def read_trace(
    path: Path,
    limit: int | None = None,
    name: str | None = None,
    ignored: Counter[str] | None = None,
    *,
    follows_ttls: bool = False,
    is_key_list: bool = False,
) -> Iterator[Request]:
    """Streams up to `limit` requests from a plain, .gz or .zst access log.

    `name` selects the format, which is detected by default. Raises ValueError for an unknown format, a
    malformed line, or a corrupt or truncated file.

    Unsupported commands that could affect the result are counted in `ignored`, and logged as a warning, as
    are signs that the log is misread. With `is_key_list`, keys need not repeat, but must surely be whole,
    and it may also be what a tool has printed; see lists.py.
    """
    ignored = Counter() if ignored is None else ignored
    try:
        with open_log(path) as (head, content):
            if len(head) < _HEAD_BYTES and not head.strip():
                return
            form = FORMATS[name] if name else (_detect_list if is_key_list else detect_format)(path, head)
            _check_beginning(path, head, form, is_key_list)
            found = form.read(head, content)
            requests = _requests(found if follows_ttls else map(_without_ttl_changes, found), ignored)
            requests = islice(requests, limit)
            yield from requests if is_key_list else _expecting_repeats(path, requests)
    except NotText, UnicodeDecodeError:
        raise ValueError(f"{path} cannot be read: {NotText()}") from None
    except MalformedRecord as error:
        if form is PRINTED:
            raise ValueError(f"{path}, {error}: {error.cause}") from None
        raise ValueError(
            f"{path}, {error} is not of the format {form.name}: {error.cause or form.form}"
        ) from None
    except READ_ERRORS as error:
        raise ValueError(f"{path} cannot be read to its end: {error}") from None
    if ignored:
        counts = "; ".join(f"{description}: {count:,}" for description, count in ignored.most_common())
        _log.warning("warning: the result may be off, because these were ignored in %s: %s", path, counts)


def _check_beginning(path: Path, head: bytes, form: LogFormat, needs_whole_keys: bool) -> None:
    if form is not ORACLE_GENERAL:
        _check_is_text(head)
    if form in (KEYS, PRINTED):
        _refuse_web_log(path, head)
    for doubt in form.doubts(head):
        if doubt.changes_keys and needs_whole_keys:
            raise ValueError(f"{path}: {doubt.text}")
        if needs_whole_keys or not doubt.is_slight:
            _log.warning("warning: %s: %s", path, doubt.text)


def _check_is_text(head: bytes) -> None:
    """Raises NotText. The last line is left out, because it may be cut within a character."""
    decode_text(head.rpartition(b"\n")[0] or head)


def _refuse_web_log(path: Path, head: bytes) -> None:
    if any(map(_WEB_REQUEST.search, lines_of(head)[:_FEW_REQUESTS])):
        raise ValueError(
            f"{path} is a web server's log, which has no keys of a cache. To take its paths as keys, extract"
            " them first, as with: awk '{print $7}'"
        )


def _expecting_repeats(path: Path, requests: Iterator[Request]) -> Iterator[Request]:
    """Passes the requests on, and warns at their end if no key has come twice."""
    seen: set[int] = set()
    for request in requests:
        yield request
        if hash(request.key) in seen:
            yield from requests
            return
        if len(seen) < _REMEMBERED_KEYS:
            seen.add(hash(request.key))
    if len(seen) >= _FEW_REQUESTS:
        advice = f"is {quote_line(request.key)} a key, and is the log long enough?"
        _log.warning("warning: no key repeats in %s, so no read can hit: %s", path, advice)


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
    _refuse_web_log(path, head)
    where = "" if found else _first_mismatch(head)
    description = "may have several formats" if found else "has none of the formats that can be detected"
    known = "; ".join(f"{each.name} ({each.written_by})" for each in found or FORMATS.values())
    try:
        _check_is_text(head)
        advice = (
            "Put keys with spaces in quotes, and name the columns of a table in a first line, such as"
            " time,key,size. Otherwise"
        )
    except NotText as error:
        where, advice = "", f"If it is meant as text, {error}. Otherwise"
    raise ValueError(f"{path}{where} {description}. {advice} --format names the right one: {known}")


def _detect_list(path: Path, head: bytes) -> LogFormat:
    """Like `detect_format`, but what is not surely an access log is a list of keys."""
    if PRINTED.matches(head):
        return PRINTED
    is_other_log = any(each.matches(head) for each in FORMATS.values() if each is not KEYS)
    return detect_format(path, head) if is_other_log or is_log(head) else PRINTED


def _first_mismatch(head: bytes) -> str:
    """Describes the first line that does not match the format of line 1, for an error; "" if all match."""
    lines = lines_of(head)
    possible = [each for each in FORMATS.values() if lines and each.matches(lines[0].encode())]
    for line in lines:
        if not any(each.matches(line.encode()) for each in possible):
            number = split_lines(head).index(line) + 1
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
                content = io.BufferedReader(zstd.ZstdFile(raw))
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
