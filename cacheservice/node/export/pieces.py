"""Where an export or a scan is within a large collection, which takes pages of its own."""

from typing import NamedTuple


class Within(NamedTuple):
    """The next piece to read."""

    key: str
    version: int
    """The version of the pieces so far; 0 before the first."""
    rank: int


class Piece(NamedTuple):
    """The elements that a page has of a collection."""

    start: int
    stop: int
    is_last: bool
    contents_bytes: int
    """Size of the whole collection's rows."""
