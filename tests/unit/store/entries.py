"""Helpers for tests that build entries."""

from cacheservice.store import Entry
from cacheservice.store.record import fields_of


def entry_with(entry: Entry, **changes: int) -> Entry:
    """Returns a copy of the entry with some fields replaced."""
    fields = fields_of(entry)
    fields.update(changes)
    return Entry(**fields)
