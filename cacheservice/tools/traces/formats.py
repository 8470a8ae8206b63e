"""The formats of access logs that can be read, and how they are told apart."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from cacheservice.tools.traces.arc import ARC
from cacheservice.tools.traces.cachelib import CACHELIB
from cacheservice.tools.traces.files import DAMAGED, opened
from cacheservice.tools.traces.keys import KEYS
from cacheservice.tools.traces.lirs import LIRS
from cacheservice.tools.traces.memcached import MEMCACHED
from cacheservice.tools.traces.oracle_general import ORACLE_GENERAL
from cacheservice.tools.traces.redis import REDIS
from cacheservice.tools.traces.request import Ignored, LogFormat, NotARequest, Request, lines_of, shown_line
from cacheservice.tools.traces.twitter import TWITTER

FORMATS: Final = {
    each.name: each for each in (KEYS, REDIS, MEMCACHED, ORACLE_GENERAL, TWITTER, CACHELIB, LIRS, ARC)
}

_MAX_KINDS: Final = 100
"""Number of kinds of Ignored that are counted separately."""

_log = logging.getLogger(__name__)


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
