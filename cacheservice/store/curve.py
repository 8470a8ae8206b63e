"""Estimates the hit ratio that the store would have with half and with twice its memory.

`cacheservice stats` estimates from it the hit ratio with half and with twice the memory. With only a few
thousand entries, that can be off by ten points or more.
"""

from collections.abc import Callable

from cacheservice.store.bounds import EXPIRATIONS_PER_STEP
from cacheservice.store.entry import FLAGS
from cacheservice.store.policy import EvictionPolicy
from cacheservice.store.segment import Segment
from cacheservice.store.slots import MAX_SLOTS
from cacheservice.store.tag_filter import TagFilter

FACTORS = (0.5, 1.0, 2.0)
MAX_SAMPLED = 2_048
"""Maximum number of keys in the full-size miniature cache; beyond it, the sampling rate is halved.

Below a quarter of it, the rate is doubled again."""
FIRST_RATE = 1 / 128
MAX_COUNTED = 1 << 16
"""Number of hits after which the counts are halved, so that the estimate follows the load."""

_HASHES = 1 << 64
_LOWEST_HASH = -(1 << 63)
_COST_BYTES = 8
_MAX_KEYS = MAX_SLOTS // 2
"""Maximum number of keys in any miniature cache. Only very uneven entry sizes reach it."""


class _Miniature:
    """A scaled-down store of sampled keys with the headers and costs of their entries, but no values."""

    def __init__(self, make_policy: Callable[[], EvictionPolicy], max_bytes: float) -> None:
        self.max_bytes = max_bytes
        self.hits = 0
        self.entries = Segment(make_policy(), _cost, TagFilter(0))

    def get(self, key: str, dead: bytes) -> bool:
        stored = self.entries.get(key, hash(key))
        if stored is None:
            return False
        if stored < dead:
            self.pop(key)
            return False
        self.hits += 1
        return True

    def set(self, key: str, header: bytes, replaces: bool) -> None:
        """Adds the key. An existing key is updated only if `replaces` is true."""
        entries, cost = self.entries, _cost(key, header)
        slot = entries.table.find(key, hash(key))
        if slot and replaces:
            replaced = entries.table.packed(slot)
            entries.replace(slot, replaced, header, cost - _cost(key, replaced))
            self._make_room(0)
        elif not slot and cost <= self.max_bytes:
            self._make_room(cost)
            entries.add(key, hash(key), header, cost)

    def _make_room(self, extra: int) -> None:
        entries = self.entries
        while entries.count and (entries.bytes + extra > self.max_bytes or entries.count >= _MAX_KEYS):
            slot, key, header = entries.victim()
            entries.evict(slot, key, header)

    def pop(self, key: str) -> None:
        if slot := self.entries.table.find(key, hash(key)):
            self.entries.remove(slot, key, self.entries.table.packed(slot))

    def drop_dead(self, now: int) -> bool:
        """Removes some expired entries; returns whether there may be more."""
        for key in self.entries.keys(self.entries.expiry.due(now, EXPIRATIONS_PER_STEP)):
            self.pop(key)
        return self.entries.expiry.has_due(now)

    def scale(self, factor: float, below: int) -> None:
        """Multiplies the capacity by `factor`, and keeps only keys whose hash is less than `below`."""
        self.max_bytes *= factor
        for key in self.entries.keys():  # noqa: SIM118
            if hash(key) >= below:
                self.pop(key)


class HitRatioCurve:
    """Simulates miniatures of the store with a sample of its keys, each with the store's eviction policy.

    Keys are sampled by their hash, so that either all requests for a key are in the sample or none, and the
    size of the sample is bounded (SHARDS: Waldspurger, Park, Garthwaite and Ahmad, FAST 2015). A store of a
    hundredth of the size that gets a hundredth of the keys has about the same hit ratio, whatever the policy
    (Waldspurger, Saemundsson, Ahmad and Park, "Cache Modeling and Optimization using Miniature Simulations",
    ATC 2017).
    """

    def __init__(
        self,
        make_policy: Callable[[], EvictionPolicy],
        max_bytes: int,
        cost: Callable[[str, bytes], int],
        reads: Callable[[], int],
        rate: float = FIRST_RATE,
    ) -> None:
        """`rate` is the share of the keys that are sampled while they are few, below 1."""
        self._cost = cost
        self._reads = reads
        self._reads_seen = 0
        self._expected = 0.0
        """Expected number of sampled reads in the period that the hit counters cover."""
        self._rate = self._max_rate = rate
        self.below = _LOWEST_HASH + int(_HASHES * rate)
        """Upper bound of the sample: a key is sampled if its hash is less than this."""
        self._miniatures = {factor: _Miniature(make_policy, max_bytes * factor * rate) for factor in FACTORS}

    def get(self, key: str, packed: bytes | None, dead: bytes) -> None:
        """Records a read of a sampled key, for which the store returned `packed`.

        Packed entries that are less than `dead` have expired. A miniature that misses an entry that the store
        has adds it, as an application would after a miss.
        """
        for size in self._miniatures.values():
            if not size.get(key, dead) and packed is not None:
                size.set(key, self._header(key, packed), replaces=False)
        if self._miniatures[1.0].hits >= MAX_COUNTED:
            self._expected = self._expected_reads() / 2
            for size in self._miniatures.values():
                size.hits //= 2

    def set(self, key: str, packed: bytes, *, is_new: bool) -> None:
        """Records a write of a sampled key; `is_new` is whether the store had no entry for it.

        In a miniature that has the key, the write counts as a use only if it did so in the store.
        """
        header = self._header(key, packed)
        for size in self._miniatures.values():
            size.set(key, header, replaces=not is_new)
        if self._miniatures[1.0].entries.count > MAX_SAMPLED:
            self._scale_rate(0.5)

    def resize(self, max_bytes: int) -> None:
        """Follows the size of a store that holds entries in lent memory."""
        for factor, size in self._miniatures.items():
            size.max_bytes = max_bytes * factor * self._rate

    def _scale_rate(self, factor: float) -> None:
        self._expected = self._expected_reads()
        self._rate *= factor
        self.below = _LOWEST_HASH + int(_HASHES * self._rate)
        for size in self._miniatures.values():
            size.scale(factor, self.below)

    def delete(self, key: str) -> None:
        """Records that a sampled key was deleted."""
        for size in self._miniatures.values():
            size.pop(key)

    def maintain(self, now: int, entries: int) -> bool:
        """Adapts the sample to the store's number of `entries`, and removes some expired ones.

        Returns whether there may be more. The store calls it regularly.
        """
        if self._rate < self._max_rate and max(self.sampled_keys, entries * self._rate) < MAX_SAMPLED / 4:
            self._scale_rate(2.0)
        return any(size.drop_dead(now) for size in self._miniatures.values())

    def estimate(self, factor: float, hit_ratio: float) -> float:
        """Estimates the hit ratio with `factor` (one of FACTORS) times the memory, given the actual
        `hit_ratio`.

        The difference between two miniatures is added to the real hit ratio, because a sampling error affects
        both of them alike. It is divided by the number of reads that the sample should contain, as in the
        correction that SHARDS makes: a very popular key, which is a hit at every size, may be in the sample
        or not.
        """
        self._expected = self._expected_reads()
        if not self._expected:
            return hit_ratio
        gained = (self._miniatures[factor].hits - self._miniatures[1.0].hits) / self._expected
        return min(1.0, max(0.0, hit_ratio + gained))

    @property
    def sampled_keys(self) -> int:
        """Number of keys in the full-size miniature."""
        return self._miniatures[1.0].entries.count

    def _expected_reads(self) -> float:
        """Returns the expected number of sampled reads, including the store's reads since the last call."""
        reads = self._reads()
        expected = self._expected + (reads - self._reads_seen) * self._rate
        self._reads_seen = reads
        return expected

    def _header(self, key: str, packed: bytes) -> bytes:
        """Returns a stand-in for `packed`: the same header, with the entry's cost in place of its value."""
        return packed[:FLAGS] + b"\0" + self._cost(key, packed).to_bytes(_COST_BYTES)


def _cost(_key: str, header: bytes) -> int:
    return int.from_bytes(header[-_COST_BYTES:])
