"""Finds and deletes the keys that match a glob pattern. The nodes do the matching."""

import logging
import re
from collections.abc import Awaitable, Callable
from functools import lru_cache
from typing import Final

from cacheservice.client.commands import Commands, outwait_overload
from cacheservice.client.keys.spelling import shorten
from cacheservice.client.loading.listed_deletion import delete_listed
from cacheservice.errors import CacheServiceError, format_key
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.resp.glob import Glob
from cacheservice.v1.cache_pb2 import ScanRequest

MAX_PATTERNS: Final = 256
"""Maximum number of patterns that are kept compiled."""
_PAGE_SIZE: Final = 100
"""Small, because under a rate limit the application's other calls wait for a whole page."""
_SCANNED_PREFIX: Final = 200
"""Characters of a pattern that narrow a scan. Even a shortened key has that many."""
_SHORTENED: Final = "*#" + "?" * 64
"""Matches every key that `shorten` has ended with a hash."""

Remove = Callable[[Commands[bytes], list[str]], Awaitable[int]]

_log = logging.getLogger(__name__)


def escape(text: str) -> str:
    """Returns the pattern that matches only this text."""
    return re.sub(r"[*?[\\]", r"\\\g<0>", text)


def is_shortened(key: str) -> bool:
    return shorten(key, MAX_KEY_BYTES) != key


class KeyPattern:
    """A pattern for keys as they were before `shorten`. Raises InvalidArgument beyond the limits of Glob."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._glob = Glob(text.encode())
        self._start = self._glob.prefix.decode()
        self.prefix = self._start[:_SCANNED_PREFIX]
        """The beginning of all stored keys that match."""

    def matches(self, key: str) -> bool | None:
        """Whether a stored key matches; None if that depends on the end that a shortened key has lost."""
        if not is_shortened(key):
            return self._glob.matches(key.encode())
        if self.text == escape(self._start):
            return key == shorten(self._start, MAX_KEY_BYTES)
        known = key.rpartition("#")[0]
        if self.text.endswith("*") and self._glob.matches(known.encode()):
            return True
        return None if self._start.startswith(known) or known.startswith(self._start) else False

    async def delete(self, cache: Commands[bytes], remove: Remove | None = None) -> int:
        """Deletes the matching keys, also those that are being loaded. Returns how many had a value.

        `remove` does that for each page of keys. Raises the errors of the cache, after which some may have
        been deleted.
        """
        request = ScanRequest(prefix=self.prefix, patterns=[self.text, _SHORTENED], page_size=_PAGE_SIZE)
        deleted = undecided = 0

        async def delete_page(keys: list[str]) -> None:
            nonlocal deleted, undecided
            verdicts = {key: self.matches(key) for key in keys}
            deleted += await (remove or _delete)(cache, [key for key, verdict in verdicts.items() if verdict])
            undecided += sum(verdict is None for verdict in verdicts.values())

        await delete_listed(cache.scan_page, request, delete_page)
        if undecided:
            _log.error(
                "%d keys may match %s, but were not deleted: their ends are unknown, because they are too"
                " long to be stored whole. Use keys of at most 3,000 bytes",
                undecided,
                format_key(self.text),
            )
        return deleted


async def _delete(cache: Commands[bytes], keys: list[str]) -> int:
    """Returns how many had a value. The scan may just have used up the caller's rate limit."""
    results: dict[str, bool | CacheServiceError] = {}

    async def attempt(_seconds: float) -> None:
        left = [key for key in keys if not isinstance(results.get(key), bool)]
        results.update(await cache.delete_many(left, return_errors=True))
        for result in results.values():
            if isinstance(result, CacheServiceError):
                raise result

    await outwait_overload(cache.nodes, attempt)
    return sum(result is True for result in results.values())


key_pattern: Final = lru_cache(MAX_PATTERNS)(KeyPattern)
