"""Which keys a node serves, and its problems. server/diagnostics finds them, and puts them into words."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from math import inf

from cacheservice.errors import format_names
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.namespaces import Guarantee

DEBOUNCE_MS = 1_000
"""Time for which a problem must last before it is shown. Requests wait out an ordinary change of the term."""


class Cause(StrEnum):
    """The kinds of problems. Each value is the anchor of an entry in docs/operations/runbook.md."""

    STARTING = "a-node-does-not-become-ready"
    TOO_FEW_MEMBERS = "fewer-nodes-than-min_members"
    NO_MAJORITY = "no-majority"
    NO_TERM = "the-nodes-keep-changing-terms"
    MISSING_DATA = "keys-wait-for-missing-nodes"
    FAILING_DISK = "a-disk-fails-or-is-full"
    MINORITY = "a-minority-serves"
    LOCKS_REFUSED = "locks-are-refused"
    DOWN = "a-node-is-down"
    AWAITED = "a-node-is-awaited"
    EXCLUDED = "a-node-is-excluded"
    INVALIDATIONS = "invalidations-hold-up-a-node"
    AT_LIMIT = "an-origin-is-at-its-limit"
    PILING_UP = "loads-pile-up"
    NAMESPACE_FULL = "a-namespace-is-full"
    EVICTED = "a-database-has-lost-entries"
    UNREAD = "unread-entries-keep-memory"
    LOST = "noeviction-entries-were-lost"
    NO_ROOM_FOR_COPIES = "replicas-have-no-room"
    MISSING_REPLICAS = "entries-have-too-few-copies"
    CRITICAL_DOMAIN = "the-loss-of-one-machine-would-stop-keys"
    FEW_NODES = "fewer-than-three-nodes"
    DRAINING = "a-node-is-draining"
    MERGE_FLUSH = "old-values-are-being-flushed"


class Served(IntEnum):
    NONE = 1
    PARTLY = 2
    """Some keys, or some operations, are refused."""
    ALL = 3


@dataclass(frozen=True, slots=True)
class Problem:
    """Why keys are refused or at risk, and what to do. All nodes use the same words, so reports can merge."""

    cause: Cause
    reason: str
    action: str
    """The one thing to do. It begins with "wait" if the problem ends by itself."""
    unreachable: frozenset[str] = frozenset()
    """The nodes, or addresses of seeds, whose silence is the reason. They may run behind a partition."""


@dataclass(frozen=True, slots=True)
class Outage:
    served: Served
    problem: Problem


@dataclass(frozen=True, slots=True)
class Availability:
    outages: Mapping[Guarantee, Outage | None]
    """For each guarantee in use; None if all its keys are served."""
    warnings: tuple[Problem, ...] = ()
    """At most one for each cause, the most urgent first."""
    critical_domains: int = 0
    """The number of failure domains whose loss alone would stop some keys."""

    @property
    def is_starting(self) -> bool:
        return any(outage and outage.problem.cause is Cause.STARTING for outage in self.outages.values())

    def served(self, guarantee: Guarantee) -> Served:
        outage = self.outages[guarantee]
        return Served.ALL if outage is None else outage.served

    def warns_of(self, cause: Cause) -> bool:
        return any(warning.cause is cause for warning in self.warnings)


class Debouncer:
    """Hides a problem until it has lasted for DEBOUNCE_MS. It must see several assessments in that time."""

    _AT_ONCE = (
        Cause.MISSING_REPLICAS,
        Cause.CRITICAL_DOMAIN,
        Cause.FEW_NODES,
        Cause.DRAINING,
        Cause.AWAITED,
        Cause.UNREAD,
    )

    def __init__(self) -> None:
        # An outage counts from its beginning although its cause changes. The first is the node's start.
        self._since: dict[Guarantee | Cause, float] = dict.fromkeys(Guarantee, -inf)
        self._outages: Mapping[Guarantee, Outage | None] = {}

    def lasting(self, found: Availability, now_ms: int) -> Availability:
        outages = {guarantee: outage for guarantee, outage in found.outages.items() if outage}
        is_between_terms = any(each.problem.cause is Cause.NO_TERM for each in outages.values())
        present: list[Guarantee | Cause] = [*outages, *(each.cause for each in found.warnings)]
        if is_between_terms:
            present.append(Cause.NO_TERM)
        self._since = {each: self._since.get(each, now_ms) for each in present}
        shown = {*self._AT_ONCE, *(each for each, at in self._since.items() if now_ms - at >= DEBOUNCE_MS)}
        # A short change of the term does not replace the reason of another outage either.
        if not is_between_terms or Cause.NO_TERM in shown or not self._outages:
            self._outages = {each: outages[each] if each in shown else None for each in found.outages}
        warnings = tuple(each for each in found.warnings if each.cause in shown)
        return Availability(self._outages, warnings, found.critical_domains)


def locks_refused(current: Configuration) -> Problem:
    """Describes a side that has `Configuration.rivals`."""
    side, names = subject_text(current.members, "grants", "grant"), format_names(current.rivals)
    forget = f"cacheservice forget {' '.join(sorted(current.rivals))}"
    return Problem(
        Cause.LOCKS_REFUSED,
        f"no majority: {side} no locks, because {names} may be granting them behind a partition",
        f"bring {names} back; only if they have stopped, run `{forget}`",
        current.rivals,
    )


def subject_text(names: Collection[str], singular: str, plural: str) -> str:
    return f"{format_names(names)} {singular if len(names) == 1 else plural}"
