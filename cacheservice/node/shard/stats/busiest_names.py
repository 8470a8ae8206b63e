"""Chooses the names, out of any number, that get a row of their own in a table of fixed size."""

from collections.abc import Callable
from typing import Final

from cacheservice.node.shard.stats.space_saving import SpaceSaving

MARGIN: Final = 8
"""Uses that a name needs beyond twice those of a member to take its place, so that equals do not swap."""
HALF_LIFE: Final = 200
"""All counts are halved after this many uses for each row of the table."""


class BusiestNames:
    """Admits names while there is room, and after that in place of members that are used far less."""

    def __init__(self, capacity: int, on_displaced: Callable[[str], None]) -> None:
        self._capacity = capacity
        self._on_displaced = on_displaced
        self._members: dict[str, float] = {}
        """The recent uses of each."""
        self._outsiders = SpaceSaving(4 * capacity)
        self._needed = 0.0
        """Lower bound of the uses that an outsider has to exceed."""
        self._until_halving = HALF_LIFE * capacity

    def use(self, name: str) -> bool:
        """Counts a use of the name, and returns whether it is a member."""
        self._until_halving -= 1
        if not self._until_halving:
            self._halve()
        members = self._members
        if name in members or len(members) < self._capacity:
            members[name] = members.get(name, 0.0) + 1
            return True
        self._outsiders.add(name)
        uses = self._outsiders.bounds(name)[0]
        if uses <= self._needed:
            return False
        idlest = min(members, key=members.__getitem__)
        self._needed = 2 * members[idlest] + MARGIN
        if uses <= self._needed:
            return False
        del members[idlest]
        members[name] = uses
        self._on_displaced(idlest)
        return True

    def _halve(self) -> None:
        self._until_halving = HALF_LIFE * self._capacity
        self._members = {name: uses / 2 for name, uses in self._members.items()}
        self._outsiders.scale(0.5)
        self._needed = 0.0
