"""Divides a large collection into parts, for another node or a file, while it may keep changing."""

from collections.abc import Iterator, Sequence

from cacheservice.node.collections.large import (
    ORDER,
    ROWS,
    Delta,
    Large,
    Splices,
    decode_splices,
    encode_splices,
    new_delta,
)
from cacheservice.node.collections.tree import Splice, count_rows, offset_of, rank_at, rows_between


class CopyProgress:
    """What the receiver of a collection has: the first rows of each tree, as they were in one revision.

    Each part brings these rows up to date and adds more. So a copy ends however often the collection changes,
    and keeps no old revision in memory.
    """

    def __init__(self) -> None:
        self.revision = 0
        self.counts = [0, 0]
        """The number of rows that the receiver has of each tree."""
        self.staged = 0
        """The revision of what the receiver has. It equals `revision` once that is complete."""

    @property
    def is_complete(self) -> bool:
        return self.staged == self.revision != 0

    def next_part(self, large: Large, since: Sequence[Delta], max_bytes: int) -> list[Delta]:
        """Returns the deltas of the next part: those `since` the last, and about `max_bytes` of new rows."""
        part: list[Delta] = []
        for delta in since:
            rows, order = decode_splices(delta.splices)
            own = (self._within_copy(ROWS, rows), self._within_copy(ORDER, order))
            if own[0] or own[1]:
                part.append(new_delta(self.staged, own))
                self.staged = part[-1].revision
        more: Splices = ([], [])
        for number, splices in ((ROWS, more[0]), (ORDER, more[1])):
            tree, start = large.tree(number), self.counts[number]
            stop = self.counts[number] = rank_at(tree, offset_of(tree, start) + max(0, max_bytes))
            if start < stop:
                splices.append((start, start, rows_between(tree, start, stop)))
                max_bytes -= len(splices[0][2])
        is_last = self.counts == [large.rows.count, large.order.count]
        part.append(
            Delta(self.staged, large.revision, encode_splices(more))
            if is_last
            else new_delta(self.staged, more)
        )
        self.revision, self.staged = large.revision, part[-1].revision
        return part

    def _within_copy(self, number: int, splices: list[Splice]) -> list[Splice]:
        """Returns the splices of the rows that the receiver has, and counts their effect."""
        count = self.counts[number]
        own = [(start, min(stop, count), rows) for start, stop, rows in splices if start <= count]
        for start, stop, rows in own:
            self.counts[number] += count_rows(rows) - stop + start
        return own


def parts_of(large: Large, max_bytes: int) -> Iterator[list[Delta]]:
    """Yields the parts that build one revision, each of about `max_bytes`."""
    progress = CopyProgress()
    while not progress.is_complete:
        yield progress.next_part(large, (), max_bytes)
