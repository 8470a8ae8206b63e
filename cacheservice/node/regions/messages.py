"""The settings of regions, their messages, and the interface of the link between them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import NamedTuple, Protocol

from cacheservice.node.changes import Change
from cacheservice.node.cluster.transport import Transport
from cacheservice.node.outbox_records import OutboxRecord

TIMEOUT_MS = 10_000
"""Time after which a request between regions is given up, and its values are no longer accepted."""
BATCH_RECORDS = 1_000
RECORDS_PER_STEP = 32
"""Number of entries that a comparison or warming reads in one step of the scheduler."""
BATCH_BYTES = 256 << 10
"""Size of the keys and entries at which a message is full. A single entry may be larger."""


@dataclass(frozen=True, slots=True)
class RegionsConfig:
    """The name of this cluster's region, and those of all others."""

    name: str
    peers: tuple[str, ...]
    queue_bytes: int = 16 << 20
    """Memory limit of the records that other regions have not acknowledged."""
    warm_bytes_per_second: int = 8 << 20
    """Maximum rate at which the cluster pulls entries from its peers."""
    lingering_bytes: int = 1 << 20
    """Memory limit of the acknowledged and received records."""
    backup_bytes: int = 16 << 20
    """Memory limit of the copies of other nodes' records."""


class Action(IntEnum):
    """What a request asks for. Only the first three are accepted from another region."""

    DELIVER = 1
    """Apply the records. Those that are `refused` must be sent again."""
    COMPARE = 2
    """Refuse the records whose entries differ from their `fingerprints`."""
    PULL = 3
    """Return the entries at the cursor."""
    FILL = 4
    """Store pulled entries, where their keys have none."""
    HOLD = 5
    """Stop exchanging the values that these records cover, for `hold_ms`. Refuse unrepaired gaps.

    A SHARE record with the same `hold_id` ends the hold.
    """
    SHARE = 6
    """Add the records to the outbox."""
    TRIM = 7
    """Drop the copies of the sender's records that are below `acked_below`."""


class Fingerprint(NamedTuple):
    """What two regions compare of an entry."""

    digest: int
    life_ms: int


class WarmingCursor(NamedTuple):
    """A position in the entries of a cluster, which are ordered by hotness and then by node."""

    part: int = 0
    """An index into `warming.PARTS`."""
    node_id: str = ""
    position: int = 0
    """Where `Store.walk` continues on that node."""
    offset: int = 0
    """Number of that segment's sorted keys that are done."""


@dataclass(frozen=True, slots=True)
class Request:
    """A request to another region, or to a node of this one."""

    action: Action
    region: str
    """The region that the request comes from."""
    records: Sequence[OutboxRecord] = ()
    entries: Sequence[Change] = ()
    """The entries of some of the records, by key. Their times are those of the local clock."""
    clocks: Mapping[int, int] = field(default_factory=dict)
    """By process of the receiving cluster: a time on its clock before the records were read."""
    cursor: WarmingCursor = field(default_factory=WarmingCursor)
    fingerprints: Mapping[str, Fingerprint] = field(default_factory=dict)
    """By the name of each record."""
    hold_ms: int = 0
    acked_below: Mapping[str, int] = field(default_factory=dict)
    """By region: the serial of the first record that it lacks."""


@dataclass(frozen=True, slots=True)
class Response:
    refused: Sequence[int] = ()
    """Positions in `Request.records`."""
    clocks: Mapping[int, int] = field(default_factory=dict)
    """The `Clock.now_ms` of each process that took part."""
    entries: Sequence[Change] = ()
    cursor: WarmingCursor | None = None
    """Where the next PULL continues; None at the end."""
    indexes_tenants: bool = False
    """To another region: whether this one is without `OlderNodes`."""


class MemberTransport(Transport, Protocol):
    """The calls to the other nodes of this region."""

    async def regions(self, node_id: str, request: Request, *, term: int, timeout_ms: int) -> Response:
        """Calls `regions.handle_member` on the node."""
        ...


class RegionTransport(Protocol):
    """The links to the other regions."""

    async def call(self, region: str, request: Request, *, timeout_ms: int) -> Response:
        """Calls `Regions.handle` on any node of the region. Raises PeerUnreachable, and nothing else."""
        ...


@dataclass(slots=True)
class PeerStatus:
    """One node's view of another region. The fields from `sent` on are counters."""

    region: str
    error: str = ""
    """Why the last request failed; empty if it succeeded."""
    records: int = 0
    """Number of changes that the region has not acknowledged."""
    queued_bytes: int = 0
    lag_ms: int = 0
    """Age of the oldest of these changes."""
    has_gap: bool = False
    """Whether changes for the region were lost, and it has yet to compare its entries."""
    is_comparing: bool = False
    is_warming: bool = False
    sent: int = 0
    received: int = 0
    deferred: int = 0
    """Records that had to be sent again, mostly because a concurrent change went the other way."""
    gaps: int = 0
    dropped: int = 0
    """Entries that comparisons have removed here."""
    warmed: int = 0
    mismatched: int = 0
    """Received records that show that a namespace has another mode in that region."""
