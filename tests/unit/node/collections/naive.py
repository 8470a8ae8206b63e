"""Collections as simple as they can be, to compare the packed ones with."""

from cacheservice.node.collections.hashes import NEVER
from cacheservice.node.collections.sorted_sets import AddRule, Scored, ScoreRange


class NaiveSortedSet:
    """A dict that is sorted for each answer."""

    def __init__(self) -> None:
        self.scores: dict[bytes, float] = {}

    def add(self, scores: dict[bytes, float], rule: AddRule, keep: int) -> tuple[int, int]:
        """Returns how many members were added, and how many got another score."""
        added = moved = 0
        for member, score in scores.items():
            old = self.scores.get(member)
            if old is None:
                if rule == AddRule.IF_PRESENT:
                    continue
                added += 1
            else:
                wins = {
                    AddRule.IF_ABSENT: False,
                    AddRule.IF_GREATER: score > old,
                    AddRule.IF_LESS: score < old,
                }
                if score == old or not wins.get(rule, True):
                    continue
                moved += 1
            self.scores[member] = score
        self._keep(keep)
        return added, moved

    def increment(self, deltas: dict[bytes, float], keep: int) -> list[float]:
        self.scores |= {member: self.scores.get(member, 0.0) + delta for member, delta in deltas.items()}
        sums = [self.scores[member] for member in deltas]
        self._keep(keep)
        return sums

    def remove(self, members: list[bytes]) -> int:
        return len([self.scores.pop(member) for member in set(members) if member in self.scores])

    def remove_ranks(self, start: int, stop: int | None, descending: bool) -> int:
        return self.remove(self.by_rank(start, stop, descending)[0])

    def remove_scores(self, scores: ScoreRange) -> int:
        return self.remove(self.by_score(scores, 0, None, False)[0])

    def scores_of(self, members: list[bytes]) -> list[float | None]:
        return [self.scores.get(member) for member in members]

    def ranks_of(self, members: list[bytes], descending: bool) -> list[int | None]:
        order = self.by_rank(0, None, descending)[0]
        return [order.index(member) if member in order else None for member in members]

    def by_rank(self, start: int, stop: int | None, descending: bool) -> Scored:
        rows = self._rows(descending)[start:stop]
        return [member for _, member in rows], [score for score, _ in rows]

    def by_score(self, scores: ScoreRange, offset: int, limit: int | None, descending: bool) -> Scored:
        rows = [(score, member) for score, member in self._rows(descending) if is_in(score, scores)]
        rows = rows[offset:][:limit]
        return [member for _, member in rows], [score for score, _ in rows]

    def count(self, scores: ScoreRange) -> int:
        return len([score for score in self.scores.values() if is_in(score, scores)])

    def _rows(self, descending: bool) -> list[tuple[float, bytes]]:
        return sorted([(score, member) for member, score in self.scores.items()], reverse=descending)

    def _keep(self, keep: int) -> None:
        rows = self._rows(descending=keep > 0)
        self.scores = {member: score for score, member in (rows[: abs(keep)] if keep else rows)}


def is_in(score: float, scores: ScoreRange) -> bool:
    low, high, without_low, without_high = scores
    return (
        low <= score <= high and not (without_low and score == low) and not (without_high and score == high)
    )


class NaiveHash:
    """A dict of values, and of when they expire; `now` is set from outside."""

    def __init__(self) -> None:
        self.now = 0
        self.fields: dict[bytes, tuple[bytes, int]] = {}

    def set(self, values: dict[bytes, bytes], if_absent: bool, expires: int) -> int:
        live = self.items()
        for field, value in values.items():
            if not (if_absent and field in live):
                self.fields[field] = (value, expires)
        return len(values.keys() - live.keys())

    def increment(self, field: bytes, delta: int) -> int | None:
        """Returns None if the field has no number, or would have one beyond int64."""
        value, expires = self.fields[field] if field in self.items() else (b"0", NEVER)
        int64 = range(-(2**63), 2**63)
        try:
            number = int(value)
        except ValueError:
            return None
        if number not in int64 or number + delta not in int64:
            return None
        self.fields[field] = (b"%d" % (number + delta), expires)
        return number + delta

    def remove(self, fields: list[bytes]) -> int:
        found = set(fields) & self.items().keys()
        for field in found:
            del self.fields[field]
        return len(found)

    def get(self, fields: list[bytes]) -> list[bytes | None]:
        return [self.items().get(field) for field in fields]

    def expires_of(self, fields: list[bytes]) -> list[int | None]:
        live = self.items()
        return [self.fields[field][1] if field in live else None for field in fields]

    def items(self) -> dict[bytes, bytes]:
        return {field: value for field, (value, expires) in self.fields.items() if expires > self.now}


class NaiveList:
    def __init__(self) -> None:
        self.rows: list[bytes] = []

    def push_back(self, elements: list[bytes], keep: int) -> None:
        self.rows = (self.rows + elements)[-keep:]

    def push_front(self, elements: list[bytes], keep: int) -> None:
        self.rows = (elements[::-1] + self.rows)[: keep or None]

    def pop_back(self, count: int) -> list[bytes]:
        return [self.rows.pop() for _ in range(min(count, len(self.rows)))]

    def pop_front(self, count: int) -> list[bytes]:
        return [self.rows.pop(0) for _ in range(min(count, len(self.rows)))]

    def elements(self, start: int, stop: int | None) -> list[bytes]:
        return self.rows[start:stop]


class NaiveSet:
    def __init__(self) -> None:
        self.held: set[bytes] = set()

    def add(self, members: list[bytes]) -> int:
        new = set(members) - self.held
        self.held |= new
        return len(new)

    def remove(self, members: list[bytes]) -> int:
        gone = set(members) & self.held
        self.held -= gone
        return len(gone)

    def contains(self, members: list[bytes]) -> list[bool]:
        return [member in self.held for member in members]

    def members(self) -> set[bytes]:
        return self.held

    def union(self, members: list[bytes]) -> set[bytes]:
        return self.held | set(members)

    def intersection(self, members: list[bytes]) -> set[bytes]:
        return self.held & set(members)
