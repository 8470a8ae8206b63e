"""The store's structures once more, without a thought for speed: models to compare the real ones with."""

from collections.abc import Callable
from copy import deepcopy
from itertools import count

from librt.vecs import vec
from mypy_extensions import i32

from cacheservice.store import lfu
from cacheservice.store.ghosts import FINGERPRINT, UNKNOWN, Ghosts
from cacheservice.store.segment import HASH_BITS

ROOMY_PLACES = 1 << 16


def position_of(key: str) -> int:
    """Where the key stands in a store. That differs from process to process, as Python's hashes do."""
    return hash(key) % (1 << HASH_BITS)


def key_at(leading: int, bits: int) -> str:
    """A key whose position begins with these bits."""
    keys = (f"key{number}" for number in count())
    return next(key for key in keys if position_of(key) >> HASH_BITS - bits == leading)


class ExactGhosts:
    """Ghosts that loses nothing and mistakes nothing."""

    def __init__(self) -> None:
        self.noted: dict[str, int] = {}
        self.number = 0

    def add(self, key: str) -> None:
        self.number += 1
        self.noted[key] = self.number

    def take(self, key: str) -> int:
        return self.number - self.noted.pop(key) if key in self.noted else UNKNOWN


def make_room(ghosts: Ghosts) -> None:
    """Gives the memory places enough for keys that do not collide, so that it is exact with them."""
    ghosts._table = vec[i32]([0] * ROOMY_PLACES)
    ghosts._mask = ROOMY_PLACES - 1


def keys_that_do_not_collide(wanted: int) -> list[str]:
    """Keys that each have a place of their own in a roomy memory, and cannot be taken for one another."""
    keys: dict[int, str] = {}
    number = 0
    while len(keys) < wanted:
        key = f"key{number}"
        ghost = hash(key) & FINGERPRINT
        if ghost >= ROOMY_PLACES:
            keys.setdefault(ghost & ROOMY_PLACES - 1, key)
        number += 1
    return list(keys.values())


class NaivePolicy:
    """The keys of a policy, and what all policies have in common."""

    def __init__(self) -> None:
        self.keys: set[str] = set()

    def use(self, key: str) -> bool:
        if key in self.keys:
            self.used(key)
        return key in self.keys

    def add(self, key: str) -> None:
        self.keys.add(key)
        self.came(key)

    def remove(self, key: str) -> bool:
        if key not in self.keys:
            return False
        self.left(key)
        self.keys.remove(key)
        return True

    def evict(self) -> str:
        key = self.victim()
        self.remove(key)
        return key

    def copy(self, keeps: Callable[[str], bool]) -> NaivePolicy:
        copy = deepcopy(self)
        for key in self.keys:
            if not keeps(key):
                copy.remove(key)
        return copy

    def __len__(self) -> int:
        return len(self.keys)

    def came(self, key: str) -> None:
        raise NotImplementedError

    def used(self, key: str) -> None:
        raise NotImplementedError

    def left(self, key: str) -> None:
        """The key is removed; by whom, or why, is not known."""
        raise NotImplementedError

    def victim(self) -> str:
        """Whose turn it is, noting what must be remembered about it."""
        raise NotImplementedError


class NaiveFIFO(NaivePolicy):
    def __init__(self) -> None:
        super().__init__()
        self.order: list[str] = []

    def came(self, key: str) -> None:
        self.order.append(key)

    def used(self, key: str) -> None:
        pass

    def left(self, key: str) -> None:
        self.order.remove(key)

    def victim(self) -> str:
        return self.order[0]


class NaiveLRU(NaiveFIFO):
    def used(self, key: str) -> None:
        self.order.remove(key)
        self.order.append(key)


class NaiveLFU(NaivePolicy):
    """Counts go up to four. When something is to go and no count is 1, all are less by what is too much; and
    after so many uses for each entry all are halved, rounding down but not below 1.

    Of entries with equal counts goes the one longest unused, but what counts became equal only by halving
    keeps the order of the greater counts before.
    """

    def __init__(self) -> None:
        super().__init__()
        self.order: list[str] = []
        self.counts: dict[str, int] = {}
        self.since_halving = 0

    def came(self, key: str) -> None:
        self.counts[key] = 1
        self.order.append(key)
        self.since_halving += 1

    def used(self, key: str) -> None:
        self.order.remove(key)
        self.order.append(key)
        self.counts[key] = min(4, self.counts[key] + 1)
        self.since_halving += 1

    def left(self, key: str) -> None:
        self.order.remove(key)
        del self.counts[key]

    def victim(self) -> str:
        if self.since_halving > lfu.USES_PER_AGE * len(self.order):
            self.since_halving = 0
            self.order.sort(key=self.counts.__getitem__)
            self.counts = {key: max(1, uses // 2) for key, uses in self.counts.items()}
        least = min(self.counts.values())
        self.counts = {key: uses - least + 1 for key, uses in self.counts.items()}
        return min(self.order, key=self.counts.__getitem__)

    def copy(self, keeps: Callable[[str], bool]) -> NaivePolicy:
        copy = super().copy(keeps)
        assert isinstance(copy, NaiveLFU)
        if self.keys:
            copy.since_halving = self.since_halving * len(copy) // len(self)
        return copy


class NaiveS3FIFO(NaivePolicy):
    enough_uses = 2

    def __init__(self) -> None:
        super().__init__()
        self.small: list[str] = []
        self.uses: dict[str, int] = {}
        self.main: list[str] = []
        self.turns: dict[str, int] = {}
        self.ghosts = ExactGhosts()
        self.share = 0.1

    def came(self, key: str) -> None:
        if self.comes_again(key):
            self.goes_on(key)
        else:
            self.small.append(key)
            self.uses[key] = 0

    def goes_on(self, key: str) -> None:
        self.main.append(key)
        self.turns[key] = 1

    def used(self, key: str) -> None:
        if key in self.main:
            if self.turns[key] < 3:
                self.turns[key] += 1
                self.main.remove(key)
                self.main.append(key)
        else:
            self.uses[key] += 1

    def left(self, key: str) -> None:
        if key in self.main:
            self.main.remove(key)
            del self.turns[key]
        else:
            self.small.remove(key)
            del self.uses[key]

    def victim(self) -> str:
        while self.small and (not self.main or len(self.small) >= self.share * len(self)):
            key = self.small[0]
            if self.uses[key] < self.enough_uses:
                self.ghosts.add(key)
                return key
            self.left(key)
            self.goes_on(key)
        least = min(self.turns.values())
        self.turns = {key: turns - least for key, turns in self.turns.items()}
        key = min(self.main, key=self.turns.__getitem__)
        self.left_main(key)
        return key

    def comes_again(self, key: str) -> bool:
        return self.ghosts.take(key) < len(self.main)

    def left_main(self, key: str) -> None:
        pass


class NaiveAdaptive(NaiveS3FIFO):
    enough_uses = 1

    def __init__(self) -> None:
        super().__init__()
        self.main_ghosts = ExactGhosts()

    def comes_again(self, key: str) -> bool:
        # The policy asks before it adds the key, here it is among the entries already.
        others = len(self) - 1
        since_small, since_main = self.ghosts.take(key), self.main_ghosts.take(key)
        if since_small < 0.1 * others:
            self.share = min(0.99, self.share + 1 / others)
        if since_main < 0.1 * others:
            self.share = max(0.01, self.share - 1 / others)
        return since_small < others or since_main < 0.1 * others

    def left_main(self, key: str) -> None:
        self.main_ghosts.add(key)


NAIVE: dict[str, Callable[[], NaivePolicy]] = {
    "lru": NaiveLRU,
    "lfu": NaiveLFU,
    "fifo": NaiveFIFO,
    "s3fifo": NaiveS3FIFO,
    "adaptive": NaiveAdaptive,
}
