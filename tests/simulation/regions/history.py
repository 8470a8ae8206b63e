"""What clients wrote and what each region served, and the check that no replaced value is among that."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from math import inf

from tests.simulation.history import Violation

COPY, INVALIDATE, LOCAL = "copy:", "invalidate:", "local:"
"""The prefixes of keys, by the mode of their namespace."""
DOUBT_SECONDS = 1.5
"""Age up to which a change can be lost with its holders, without a gap."""


@dataclass
class Write:
    """A write, load, deletion or invalidation of a key. Times are in seconds."""

    region: str
    value: int | None
    """Unique. None for a removal."""
    began: float
    ended: float
    """The time of the response, or else the deadline. For a load: when it got its lease."""
    is_acknowledged: bool = True
    is_load: bool = False
    tag: str = ""
    """The value's tag, or the tag to which the removal is limited."""
    expires: float = inf
    pattern: str | None = None
    """The tag or prefix of an invalidation."""


class History:
    def __init__(self, clock_error: float) -> None:
        """Concurrent writes less than `clock_error` seconds apart may win in either order."""
        self.writes: defaultdict[str, list[Write]] = defaultdict(list)
        self.served: defaultdict[str, dict[tuple[str, int], list[float]]] = defaultdict(dict)
        """By key, and then by region and value: the times at which it was served."""
        self.contacts: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)
        """By sender and receiver: intervals by whose end everything written before their start is due."""
        self.removals: defaultdict[tuple[str, str, str], list[tuple[float, float]]] = defaultdict(list)
        """By sender, receiver, and key or pattern: when a removal was sent, and when it was applied."""
        self.emptied: defaultdict[str, list[float]] = defaultdict(list)
        """By region: the times at which it lost all its nodes, and so all that it knew."""
        self.setbacks: list[tuple[float, float]] = []
        """When a node restarted with its wall clock set back, and how much of its files' age that hid."""
        self._losses: defaultdict[str, list[float]] = defaultdict(list)
        self._clock_error = clock_error

    def lose_unsent(self, region: str, time: float) -> None:
        """Records that all holders of some keys have crashed."""
        self._losses[region].append(time)

    def is_in_doubt(self, key: str) -> bool:
        return any(map(self._may_be_lost, self.writes[key]))

    def _may_be_lost(self, write: Write) -> bool:
        return any(write.began < time < write.ended + DOUBT_SECONDS for time in self._losses[write.region])

    def serve(self, region: str, key: str, value: int, time: float) -> None:
        self.served[key].setdefault((region, value), []).append(time)

    def violations(self) -> Iterator[Violation]:
        for key, served in self.served.items():
            by_value = {write.value: write for write in self.writes[key]}
            for (region, value), times in served.items():
                if problem := self._problem(key, by_value[value], region, times):
                    yield Violation(f"{key}: {region} serves {by_value[value]} {problem}")

    def _problem(self, key: str, write: Write, region: str, times: list[float]) -> str:
        if region != write.region and not key.startswith(COPY):
            return "of another region"
        hidden = max(
            (seconds for time, seconds in self.setbacks if write.began < time < times[-1]), default=0
        )
        if times[-1] > write.expires + hidden:
            return f"at {times[-1]:.3f}, after its expiry"
        last_by_birth = {self._birth(region, time): time for time in times}
        for later in self.writes[key]:
            if later.began < times[-1] and self._replaces(key, later, write):
                for birth, time in last_by_birth.items():
                    if (known := self._known_at(key, later, region, birth)) < time:
                        return f"at {time:.3f}, but must know since {known:.3f} of {later}"
        return ""

    def _replaces(self, key: str, later: Write, earlier: Write) -> bool:
        if not later.is_acknowledged or later.is_load or later.began <= earlier.ended:
            return False
        if later.region != earlier.region if key.startswith(LOCAL) else self._may_be_lost(later):
            return False
        if later.value is None:
            return later.tag in ("", earlier.tag)
        if not key.startswith(COPY) or earlier.is_load or later.began - earlier.ended > self._clock_error:
            return True
        return self._seen_at(key, earlier, later.region, self._birth(later.region, later.ended)) < later.began

    def _birth(self, region: str, time: float) -> float:
        return max((each for each in self.emptied[region] if each <= time), default=0)

    def _seen_at(self, key: str, write: Write, region: str, birth: float) -> float:
        """Returns when the region, as it exists since `birth`, acknowledged the write or first served it."""
        if write.region == region and write.began >= birth and write.is_acknowledged:
            return write.ended
        times = self.served[key].get((region, write.value or 0), ())
        return next((time for time in times if time >= birth), inf)

    def _known_at(self, key: str, write: Write, region: str, birth: float) -> float:
        """Returns the time from which the region must not serve what the write has replaced."""
        due = self._due_at(key, write, region)
        if due < birth or write.region == region:
            # It has forgotten the write, and may warm itself from a peer that has yet to learn of it.
            peers = {receiver for _, receiver in self.contacts} - {region, write.region}
            everywhere = max((self._due_at(key, write, peer) for peer in peers), default=0)
            due = birth if everywhere < birth else inf
        return min(due, self._seen_at(key, write, region, birth))

    def _due_at(self, key: str, write: Write, region: str) -> float:
        contacts = self.contacts.get((write.region, region), [])
        due = next((end for start, end in contacts if start >= write.ended), inf)
        if write.value is None:
            removals = self.removals[write.region, region, key if write.pattern is None else write.pattern]
            due = min(due, next((applied for sent, applied in removals if sent >= write.ended), inf))
        return inf if self._birth(write.region, due) > write.began else due
