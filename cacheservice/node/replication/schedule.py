"""Plans the messages that carry a write's changes to the replicas."""

from collections.abc import Sequence

from cacheservice.limits import MAX_BATCH
from cacheservice.node.changes import Change
from cacheservice.node.cluster.ownership import Holders


class Schedule:
    """Rounds of at most one message per replica. Each round begins when the one before it is confirmed."""

    def __init__(self, changes: Sequence[Change], first: dict[str, list[int]], max_bytes: int) -> None:
        """`first` has the rows of `changes` that belong to no group, by replica."""
        self.rounds = [first]
        self.is_reordered = False
        """Whether a value would follow a later change of its key. Such a schedule must not be used."""
        self._sizes = [len(change.key.encode()) + (change.delta or change).size for change in changes]
        self._changes = changes
        self._max_bytes = max_bytes
        self._bytes = {(0, node_id): self._size(rows) for node_id, rows in first.items()}

    def add_group(self, rows: list[int], holders: Holders) -> None:
        """Sends the rows together, and to each replica that may take over only after its predecessor."""
        earliest = 0
        for part in self._parts(rows):
            for node_id in holders.in_sync[1:]:
                earliest = self._add(part, node_id, earliest) + 1
            for node_id in holders.replicas:
                if node_id not in holders.in_sync:
                    self._add(part, node_id, 0)

    def _parts(self, rows: list[int]) -> list[list[int]]:
        """Splits a group that exceeds one message, because a batch has changed its keys repeatedly.

        The last change of each key goes first. `Unconfirmed.overflows` ensures that these fit together.
        """
        if self._fits(len(rows), self._size(rows)):
            return [rows]
        last = {self._changes[row].key: row for row in rows}
        superseded = [row for row in rows if row != last[self._changes[row].key]]
        for row in superseded:
            change = self._changes[row]
            if change.size and change.version != self._changes[last[change.key]].version:
                self.is_reordered = True
        parts: list[list[int]] = []
        size = 0
        for row in [*last.values(), *superseded]:
            size += self._sizes[row]
            if not parts or not self._fits(len(parts[-1]) + 1, size):
                parts.append([])
                size = self._sizes[row]
            parts[-1].append(row)
        return parts

    def _add(self, rows: list[int], node_id: str, number: int) -> int:
        """Adds rows to the node's first message with room, from round `number` on. Returns its round."""
        if number == len(self.rounds):
            self.rounds.append({})
        message = self.rounds[number].setdefault(node_id, [])
        size = self._bytes.get((number, node_id), 0) + self._size(rows)
        if message and not self._fits(len(message) + len(rows), size):
            return self._add(rows, node_id, number + 1)
        message.extend(rows)
        self._bytes[number, node_id] = size
        return number

    def _size(self, rows: list[int]) -> int:
        return sum([self._sizes[row] for row in rows])

    def _fits(self, rows: int, size: int) -> bool:
        return rows <= MAX_BATCH and size <= self._max_bytes
