"""Messages between members, and the events and outputs of the membership state machine."""

from dataclasses import dataclass

from cacheservice.membership.member import Member


@dataclass(frozen=True, slots=True)
class Ping:
    sequence: int


@dataclass(frozen=True, slots=True)
class Ack:
    sequence: int


@dataclass(frozen=True, slots=True)
class Nack:
    """Reply to a PingRequest if the member did not respond in time; it also shows that the helper is
    alive."""

    sequence: int


@dataclass(frozen=True, slots=True)
class PingRequest:
    """Request to ping another member and to forward its Ack."""

    sequence: int
    node_id: str
    address: str


@dataclass(frozen=True, slots=True)
class Sync:
    """The sender's full view, including itself."""

    members: tuple[Member, ...]
    reply_wanted: bool


Body = Ping | Ack | Nack | PingRequest | Sync | None


@dataclass(frozen=True, slots=True)
class Rumour:
    """A gossiped member update. For a suspect, `accusers` are the ids of the nodes whose probes failed."""

    member: Member
    accusers: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Message:
    """A gossip message: an optional body, piggybacked rumours, and the digest of the sender's view."""

    body: Body = None
    rumours: tuple[Rumour, ...] = ()
    digest: int = 0


@dataclass(frozen=True, slots=True)
class Received:
    """Event: a message was received. `sender` is the sender as it describes itself."""

    cluster_id: str
    sender: Member
    to_node: str
    message: Message


@dataclass(frozen=True, slots=True)
class SendFailed:
    """Event: a message could not be delivered, because nobody or another node is at the address."""

    to_node: str


@dataclass(frozen=True, slots=True)
class Timer:
    """Event: the time that `next_timer` returned has come."""


@dataclass(frozen=True, slots=True)
class SeedsResolved:
    """Event: discovery returned these addresses, which may belong to members."""

    addresses: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PeerFailed:
    """Event: a data request to the member got no response."""

    node_id: str


@dataclass(frozen=True, slots=True)
class PeerDiffers:
    """Event: a data request showed that the member has a different ring."""

    node_id: str


@dataclass(frozen=True, slots=True)
class Enter:
    """Event: this node is ready to own keys."""


@dataclass(frozen=True, slots=True)
class Serve:
    """Event: this node has received the entries that it owns."""


@dataclass(frozen=True, slots=True)
class Leave:
    """Event: this node is about to stop. `final` is True once it no longer serves its keys."""

    final: bool


Event = Received | SendFailed | Timer | SeedsResolved | PeerFailed | PeerDiffers | Enter | Serve | Leave


@dataclass(frozen=True, slots=True)
class Send:
    """Output: send `message` to `address`, where `to_node` is expected; it is "" if the node is not known."""

    address: str
    to_node: str
    message: Message


@dataclass(frozen=True, slots=True)
class MemberChanged:
    """Output: a member changed from `before` (None if it is new) to `member`, for this reason."""

    member: Member
    before: Member | None
    reason: str


@dataclass(frozen=True, slots=True)
class Refuted:
    """Output: this node refutes a claim by the node `source` that it is suspect, dead or left (`label`)."""

    label: str
    source: str


@dataclass(frozen=True, slots=True)
class NameTaken:
    """Output: a running process at `address` has this node's id and a higher rank. This one must stop."""

    address: str


Output = Send | MemberChanged | Refuted | NameTaken
