"""Cuts what goes to another node into batches that are sent together."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from cacheservice.node.operations import Change

KEYS_AT_A_TIME: Final = 512
"""Maximum number of entries in a batch, which the other node stores in a single step."""
BYTES_AT_A_TIME: Final = 128 * 1024
"""Size from which a batch is complete, in bytes."""
ENTRY_BYTES: Final = 10
"""Approximate size of an entry in a message, beside its key and its packed form."""


def batches(changes: Iterable[Change]) -> Iterator[tuple[list[Change], int]]:
    """Yields the changes in batches, each with its approximate size in bytes."""
    batch: list[Change] = []
    size = 0
    for change in changes:
        batch.append(change)
        size += ENTRY_BYTES + len(change.key) + change.size
        if size >= BYTES_AT_A_TIME or len(batch) == KEYS_AT_A_TIME:
            yield batch, size
            batch, size = [], 0
    if batch:
        yield batch, size
