"""The keys that were read most in each of the last hours, beside a model that forgets nothing."""

from collections import Counter
from random import Random

from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from cacheservice.clock import ManualClock
from cacheservice.limits import MAX_KEY_BYTES
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.operations import Delete, Get, Set
from cacheservice.node.shard import reading, writing
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.stats.hourly_reads import HOUR_MS, HOURS, KEPT, KEPT_BYTES, HourlyReads
from cacheservice.store import Store

FEW = 3
KEYS = [*"abcde", "grün:1"]


class HoursBesideAModel(RuleBasedStateMachine):
    """All reads are counted, because there are fewer keys than counters."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1_000_000
        self.hours = self.empty()
        self.began = self.now
        self.model = [Counter[str]()]
        """By hour, the latest first."""

    def empty(self) -> HourlyReads:
        return HourlyReads(self.now, counted=len(KEYS), kept=FEW)

    @rule(keys=st.lists(st.sampled_from(KEYS), min_size=1), each=st.integers(1, 50))
    def read(self, keys: list[str], each: int) -> None:
        while self.now - self.began >= HOUR_MS:
            self.began += HOUR_MS
            if self.model[0]:
                self.model.insert(0, Counter())
        self.hours.count(keys, each, self.now)
        for key in keys:
            self.model[0][key] += each

    @rule(ms=st.sampled_from([1, HOUR_MS // 3, HOUR_MS - 1, HOUR_MS, 5 * HOUR_MS]))
    def wait(self, ms: int) -> None:
        self.now += ms

    @rule(uptime=st.integers(0, 10 * HOUR_MS))
    def restart(self, uptime: int) -> None:
        """On a machine with another clock. Keys that are not kept of the present hour are lost."""
        if not self.model[0]:
            return
        kept, shift = self.hours.hours(), uptime - self.now
        self.model[0] = Counter(dict(self.hours.most_read(1)))
        self.now += shift
        self.began += shift
        self.hours = self.empty()
        self.hours.restore(kept, shift)

    @invariant()
    def each_hour_has_the_keys_that_were_read_most(self) -> None:
        found = [dict(self.hours.most_read(hour)) for hour in range(1, HOURS + 2)]
        hours = [reads for reads in self.model if reads][:HOURS]
        for reads, kept in zip(hours, found, strict=False):
            assert kept.items() <= reads.items()
            assert list(kept.values()) == sorted(reads.values(), reverse=True)[:FEW]
        assert not any(found[len(hours) :])


TestHours = HoursBesideAModel.TestCase


@given(st.integers(4, MAX_KEY_BYTES // 2))
def test_an_hour_has_a_bound_in_bytes(length: int) -> None:
    hours = HourlyReads(0)
    keys = [f"{number:04d}".ljust(length, "ü") for number in range(KEPT)]
    hours.count(keys, 1, 0)
    hours.count(keys[7:8], 5, 0)
    [hour] = hours.hours()
    found = hours.most_read(1)
    assert found[0] == (keys[7], 6)
    assert len(hour.packed) <= KEPT_BYTES + 8
    assert len(found) == KEPT or len(hour.packed) > KEPT_BYTES - 2 * length - 16


def test_reads_count_and_writes_do_not() -> None:
    clock = ManualClock()
    shard = Shard("n1", Store(1 << 24), clock, Namespaces(), Random(1))
    for _ in range(2):
        writing.apply(shard, Set("written", b"v"))
        writing.apply(shard, Delete("written"))
    reading.get(shard, Get("read"))
    reading.get_many(shard, ["read", "missing"])
    assert shard.hourly_reads().most_read(1) == [("read", 2), ("missing", 1)]


def test_with_a_high_load_a_sample_stands_for_all() -> None:
    clock = ManualClock()
    shard = Shard("n1", Store(1 << 24), clock, Namespaces(), Random(1))
    for _ in range(1_000):
        clock.advance(10)
        reading.get_many(shard, ["often"] * 90 + ["rare"] * 10)
    (often, most), (rare, few) = shard.hourly_reads().most_read(1)
    assert (often, rare) == ("often", "rare")
    assert 80_000 < most < 100_000
    assert 5_000 < few < 15_000
