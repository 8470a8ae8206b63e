"""Takes bounded samples of the keys under a prefix.

A sample is one page of a scan with a pattern, for which a node looks at a bounded part of its keys. For a
plain scan, it would index them all. Such a page has no tags, so each key's take a call.
"""

from collections.abc import Callable
from itertools import islice
from typing import Final, NamedTuple

from cacheservice.client import Client
from cacheservice.v1.cache_pb2 import ScanRequest
from cacheservice.v1.explain_pb2 import ExplainRequest

CHECKED_PAGES: Final = 20
"""For each prefix, by `follow --check`."""
_PAGE_KEYS: Final = 200


class Sample(NamedTuple):
    keys: list[str]
    tags: dict[str, tuple[str, ...]]
    """Of the entries for which they were read."""
    next_token: str
    """Where another sample continues; empty at the end."""
    unreachable: list[str]


async def take_sample(
    cache: Client, prefix: str, pattern: str, token: str, needs_tags: Callable[[str], bool], max_tagged: int
) -> Sample:
    """Reads no values, and counts as no read of an entry. Raises PermissionDenied without that right."""
    page = await cache.scan_page(
        ScanRequest(prefix=prefix, patterns=[pattern], page_size=_PAGE_KEYS, page_token=token, read_only=True)
    )
    keys, tags = sorted({each.key for each in page.entries}), {}
    for key in islice(filter(needs_tags, keys), max_tagged):
        if (found := await _read_tags(cache, key)) is not None:
            tags[key] = found
    return Sample(keys, tags, page.next_page_token, list(page.unreachable))


async def _read_tags(cache: Client, key: str) -> tuple[str, ...] | None:
    """Returns None if the entry is gone."""
    request = ExplainRequest(key=key)
    response = await cache.nodes.call(
        lambda node, timeout: node.explain.Explain(request, timeout=timeout), idempotent=True
    )
    return tuple(response.entry.tags) if response.HasField("entry") else None
