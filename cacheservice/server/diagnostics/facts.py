"""What a node knows when it says which keys it serves, and the phrases that its problems share."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from cacheservice.errors import format_names
from cacheservice.node.cluster.availability import Cause, Problem
from cacheservice.node.cluster.configuration import Configuration, Loss
from cacheservice.node.cluster.peers import ClusterView
from cacheservice.node.namespaces import Guarantee

NEARLY_FULL = 0.8
EVICTED_HOURS = 24
"""Time for which a colocated namespace's loss of entries is shown, so that one at night is seen."""
KINDS = {Guarantee.VOLATILE: "default", Guarantee.DURABLE: "journaled", Guarantee.STRICT: "strict"}
"""What the documentation calls the keys of each guarantee."""


@dataclass(frozen=True, slots=True)
class Facts:
    """What a node knows at one moment. Most fields are those of `Agreement` and `Ownership`."""

    node_id: str
    guarantees: frozenset[Guarantee]
    view: ClusterView
    configuration: Configuration = field(default_factory=Configuration)
    starting: str | None = None
    """What a starting node waits for, perhaps with the remedy as further sentences; None after its start."""
    not_ready: str = ""
    """What a node that already serves waits for before it is ready."""
    refuses_in_doubt: bool = False
    is_member: bool = True
    has_read_lease: bool = True
    has_quorum: bool = True
    patience_left_ms: int | None = None
    delay_left_seconds: int = 0
    listing_left_seconds: int = 0
    min_members: int = 0
    has_too_few_members: bool = False
    unreachable: frozenset[str] = frozenset()
    recently_dead: frozenset[str] = frozenset()
    """Gossip remembers dead nodes long after others have replaced them."""
    failing_disks: frozenset[str] = frozenset()
    slow_nodes: frozenset[str] = frozenset()
    silent_seeds: frozenset[str] = frozenset()
    """Names where they are known, and otherwise host:port."""
    missing_pods: frozenset[str] = frozenset()
    """Pods that the StatefulSet must have, and gossip has not met. DNS omits one that is Pending."""
    is_flushing_after_merge: bool = False
    nearly_full: frozenset[str] = frozenset()
    """The namespaces that never evict, and have used NEARLY_FULL of what clients may write here."""
    under_replicated: frozenset[str] = frozenset()
    """The namespaces that never evict, and have entries here for which a replica has no room."""
    evicted: frozenset[str] = frozenset()
    """The colocated namespaces whose entries without a time to live were evicted within EVICTED_HOURS."""
    unread: frozenset[str] = frozenset()
    """The namespaces whose entries without a time to live are not read, and displace entries that are."""
    noeviction: frozenset[str] = frozenset()
    """The volatile namespaces that never evict; "" is the default one."""
    noeviction_left_seconds: Mapping[str, int] = field(default_factory=dict)
    loss: Loss | None = None
    """`Noeviction.loss`, if that was within EVICTED_HOURS."""
    at_limit: frozenset[str] = frozenset()
    """The origins whose queue for max_concurrent_loads has been backed up lately."""
    piling_up: frozenset[str] = frozenset()
    """The origins without a limit that have lately had far more slow loads at a time than usual."""


def failing_disks_problem(nodes: Collection[str]) -> Problem:
    names = format_names(nodes)
    return Problem(
        Cause.FAILING_DISK,
        f"the disk of {names} fails or is slow",
        f"free or replace the disk; the log of {names} has the error",
    )


def namespaces_text(names: Collection[str]) -> str:
    return f"the namespace{'s' * (len(names) > 1)} {format_names([name or '(default)' for name in names])}"


def count_text(number: int, singular: str, plural: str) -> str:
    return f"{number} {singular if number == 1 else plural}"
