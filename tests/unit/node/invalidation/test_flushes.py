"""The bounds of gradual flushes. tests/simulation/test_flush.py has their effects."""

from collections import Counter

import pytest

from cacheservice.node.cluster.configuration import Configuration, Flush
from cacheservice.node.cluster.messages import Progress, Status
from cacheservice.node.invalidation import flusher
from cacheservice.node.invalidation.flusher import SLOT_MS, RemovalSchedule
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.succession.flushes import MAX_FLUSHES, MAX_PATTERN_BYTES, next_flushes
from cacheservice.node.tombstones.tombstones import RangeKind

HOUR_MS = 3_600_000


def test_a_flush_that_cannot_be_refused_replaces_a_full_list() -> None:
    full = tuple(Flush(RangeKind.PREFIX, "", HOUR_MS, 5, request=each) for each in range(MAX_FLUSHES))
    flushes = next_flushes(Configuration(1, 5, flushes=full), [], 9, [], flushes_all=True)
    assert flushes == (Flush(RangeKind.PREFIX, "", HOUR_MS, 9),)


def test_a_request_begins_whole_or_not_at_all() -> None:
    large = [Flush(RangeKind.TAG, each * (MAX_PATTERN_BYTES // 2 + 1), 1_000, request=1) for each in "ab"]
    small = Flush(RangeKind.TAG, "c", 1_000, request=2)
    status = Status(1, 1, progress=Progress(flushes=(*large, small)))
    assert next_flushes(Configuration(1, 5), [status], 9, list(status.progress.flushes)) == (
        small._replace(version=9),
    )


@pytest.mark.parametrize("pattern", ["", "tag", "t" * 2_000])
def test_applications_leave_room_for_each_other_and_take_none_of_the_operators(pattern: str) -> None:
    accounts = ["blog"] * 70 + ["shop"] * 70 + [""] * 70
    asked = [
        Flush(RangeKind.PREFIX, pattern, HOUR_MS, request=number, account=account)
        for number, account in enumerate(accounts, 1)
    ]
    begun = Counter(flush.account for flush in next_flushes(Configuration(1, 5), [], 9, asked))
    assert begun == ({"blog": 48, "shop": 12, "": 64} if len(pattern) < 9 else {"blog": 6, "shop": 1, "": 8})


def test_a_full_schedule_keeps_the_earliest_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(flusher, "MAX_SCHEDULE_BYTES", 100)
    schedule, slots = RemovalSchedule(Budgets()), {f"ключ\0{each}": each * 7 % 100 for each in range(100)}
    schedule.restart(0)
    for key, slot in slots.items():
        schedule.add(key, slot * SLOT_MS)
    assert 0 < schedule.horizon < 10
    assert [slots[key] for key in schedule.take(100 * SLOT_MS)] == list(range(int(schedule.horizon)))
