"""An eviction policy with keys in the place of slots, so that tests can say what they mean."""

from collections.abc import Callable, Iterator
from typing import Generic, TypeVar

from cacheservice.store.policy import EvictionPolicy
from cacheservice.store.slots import FIRST_SLOT

Policy = TypeVar("Policy", bound=EvictionPolicy)


class Keyed(Generic[Policy]):
    """Gives out slots as a table does: those that have become free are used again."""

    def __init__(self, policy: Policy) -> None:
        self.policy = policy
        self.slots: dict[str, int] = {}
        self._keys: dict[int, str] = {}
        self._free: list[int] = []

    def use(self, key: str) -> bool:
        """Returns whether the key is there."""
        if key in self.slots:
            self.policy.use(self.slots[key])
        return key in self.slots

    def add(self, key: str) -> None:
        self.policy.add(self._new_slot(key), hash(key))

    def add_coldest(self, key: str) -> None:
        self.policy.add_coldest(self._new_slot(key))

    def write(self, key: str) -> None:
        if not self.use(key):
            self.add(key)

    def remove(self, key: str) -> bool:
        if key not in self.slots:
            return False
        self.policy.remove(self._release(key))
        return True

    def evict(self) -> str:
        key = self._keys[self.policy.victim()]
        self.policy.evict(self._release(key), hash(key))
        return key

    def victims(self) -> Iterator[str]:
        while self.slots:
            yield self.evict()

    def hottest(self) -> list[str]:
        return [self._keys[slot] for slot in self.policy.hottest()]

    def copy(self, keeps: Callable[[str], bool] = bool) -> Keyed[Policy]:
        """A copy with the keys for which `keeps` returns True, in other slots."""
        copy = Keyed(self.policy)
        renumbering = [0] * (FIRST_SLOT + len(self.slots) + len(self._free))
        for key in sorted(filter(keeps, self.slots)):
            renumbering[self.slots[key]] = copy._new_slot(key)
        copy.policy = self.policy.copy(renumbering)
        return copy

    def __len__(self) -> int:
        return self.policy.count

    def _new_slot(self, key: str) -> int:
        slot = self.slots[key] = self._free.pop() if self._free else FIRST_SLOT + len(self.slots)
        self._keys[slot] = key
        return slot

    def _release(self, key: str) -> int:
        slot = self.slots.pop(key)
        del self._keys[slot]
        self._free.append(slot)
        return slot
