"""The messages by which nodes agree on a configuration, and report their state to each other."""

from collections.abc import Mapping
from enum import IntEnum
from types import MappingProxyType
from typing import NamedTuple

from cacheservice.node.cluster.configuration import FINAL, Configuration, Flush
from cacheservice.node.namespaces import Guarantee
from cacheservice.ring import RingMember


class Lifeline(NamedTuple):
    """The state of an idle connection to another node, whose end shows that the node's process has exited."""

    # server/peers/lifelines.py keeps these connections.

    node_id: str
    disk: int
    has_gone_on: bool
    """Whether the node has accepted a term without the lifeline's owner, and none with it since."""
    has_ended: bool
    """Whether the node's process has closed the connection, so that `has_gone_on` is final."""


class Recovered(NamedTuple):
    """What a node has found in its files at its start. `Status` describes the fields."""

    restored: int = 0
    has_journal_gap: bool = False
    uncertain_ms: int = 0
    resumed_process: int = 0
    awaited: frozenset[str] = frozenset()
    awaited_until: int = 0
    """The `Clock.now_ms` until which the node reports `awaited`."""
    has_noeviction_entries: bool = False


class Estimate(NamedTuple):
    """How far a handoff is, or a node's part of it. Only operators are told."""

    handoff: int = 0
    """Its `Configuration.handoff`."""
    done: float = 0.0
    """The share that is done, from 0 to 1."""
    left_ms: int | None = None
    """None if it is not known; 0 during the last checks."""
    obstacle: str = ""
    """Why it does not advance, if so."""


class Progress(NamedTuple):
    """How far a node is with bringing itself and other nodes up to date."""

    is_caught_up: bool = False
    """False while the node should serve only the keys that no other can: it is late with a flush."""
    handed_off: int = 0
    """The `Configuration.handoff` whose work the node has completed."""
    dropped_hints: bool = False
    """Whether the node had more hints than fit, so that a full comparison is needed."""
    dropped_forked_keys: bool = False
    """Whether the node wrote more keys without a majority than it can remember."""
    has_failing_disk: bool = False
    """Whether the node asks to be excluded: its journal fails or is slow, and no merge needs its writes."""
    unsent_to: frozenset[str] = frozenset()
    """See `ClusterObserver.unsent_to`."""
    flushes: tuple[Flush, ...] = ()
    """The flushes that the node has taken up, as far as they are now, and those that it asks for."""
    lacks_room: bool = False
    """Whether a new owner had no room for a journaled noeviction entry of the node, since the last handoff
    began. The new owners then do not count as up to date."""
    estimate: Estimate = Estimate()
    replacement_ms: int = 0
    """About how long it would take to replace the node. A silent node is taken to be as large."""
    scanned: tuple[str, ...] = ()
    """The key prefixes that were scanned while another node was out; see replication/orphans.py."""
    hint_recipients: frozenset[str] = frozenset()
    """Those for which the node has hints or unfinished writes; the node itself if it has entries to drop."""
    has_backlog: bool = False
    """Whether the node has work that may concern any other, so that none may take over keys yet."""
    discarded_list: int = 0
    """The `GivenUp.version` whose list the node has discarded, or 0."""
    written: bytes = b""
    """The node's part of `GivenUp.written`. It is reported only between two terms."""
    missed: bytes | None = None
    """The fingerprints of its `MissedKeys` and scans, if it has them all, and a delay may end by a loss."""
    delayed_ms: int = 0
    """With `missed`: for how long the node has known of the delay."""
    copied: int = 0
    """The `Configuration.handoff` in which the node has sent all its entries that never evict."""
    dropped_noeviction_writes: bool = False
    """Whether the node, as one of `Noeviction.witnesses`, has had more writes than it can list."""


class Vote(NamedTuple):
    """A node's part in the agreement. It survives a restart if the node has a data directory."""

    promised: int = 0
    """The node accepts no configuration with a lower term."""
    accepted: Configuration = Configuration()
    is_committed: bool = False
    """Whether all participants are known to have accepted that configuration."""


class Status(NamedTuple):
    """A node's response to every `Message`."""

    process: int
    disk: int
    ring_member: RingMember | None = None
    """How the node asks to be in the ring; None while it starts or leaves."""
    is_leaving: bool = False
    guarantees: frozenset[Guarantee] = frozenset()
    """The guarantees of the node's namespaces."""
    vote: Vote = Vote()
    """If `Message.known_term` is the accepted one, that configuration has no field but `term`."""
    is_vote_saved: bool = True
    """False if the node's disk failed to store the vote, which then counts only for volatile entries."""
    version: int = 0
    """A version above all that the node has seen."""
    entries: int = 0
    unreachable: frozenset[str] = frozenset()
    """The nodes that did not respond to this node's last message."""
    lifelines: tuple[Lifeline, ...] = ()
    """The node's lifelines to the voters that have stopped or do not respond."""
    restored: int = 0
    """How recent the node's restored volatile entries are (higher is later); 0 for none."""
    has_journal_gap: bool = False
    """Whether the journal that the node replayed at its start may lack acknowledged writes."""
    progress: Progress = Progress()
    completion_gaps_ms: Mapping[str, int] = MappingProxyType({})
    """By key prefix, the milliseconds for which the node may still lack the result of a retried write."""
    guarantees_digest: int = 0
    """A hash of each namespace's guarantee, by which nodes notice that their settings differ."""
    uncertain_ms: int = 0
    """Downtime that the node has deducted from restored entries, and that only its wall clock measured."""
    is_new: bool = False
    """Whether the process knows no committed term in which it was a member."""
    accused: frozenset[str] = frozenset()
    """The nodes whose work keeps being late; see lateness.py."""
    dropped_for_room: int = 0
    """The number of entries that the node has evicted or refused. If it grows, primaries resend copies."""
    full_namespaces: frozenset[str] = frozenset()
    """The node's full `noeviction` partitions. The primaries of its keys refuse writes that grow them."""
    restart_ms: int = 0
    """For how long a leaving node asks that rebalancing be delayed; 0 if it drains."""
    resumed_process: int = 0
    """The awaited or given-up process whose whole state the node has restored; otherwise 0."""
    away_ms: Mapping[str, int] = MappingProxyType({})
    """For how long the node has known each of `Configuration.away` and `given_up_away` to be so."""
    moves_with: frozenset[str] = frozenset()
    """The nodes that should enter or leave the ring together, this one included; see ring_changes.py."""
    view_digest: int = 0
    """The node's `ClusterView.digest`."""
    retention_digest: int = 0
    """A hash of which namespaces are retained."""
    awaited: frozenset[str] = frozenset()
    """The members of a `Survey.stopped_side` that the node has waited for in vain before it joined."""
    noeviction_digest: int = 0
    """A hash of which volatile namespaces never evict; 0 if there are none."""
    has_noeviction_entries: bool = False
    """Whether the node has restored all such entries that its last process had."""
    near_cache_names: frozenset[str] = frozenset()
    """The node's `Namespaces.near_cache_names`."""

    @property
    def takes_part(self) -> bool:
        """Whether the node is in the ring or is handing over its entries, and so may be serving."""
        return self.ring_member is not None or self.is_leaving

    def has_own_state(self, node_id: str) -> bool:
        """Whether the node is a member of its accepted term, and is still running or has stopped in order."""
        return self.vote.accepted.joined(node_id, self.process) > 0 or self.continues(node_id)

    def continues(self, node_id: str) -> bool:
        """Whether the node has stopped in order as a member of its accepted term, and has not joined since.

        It then has all that its side has acknowledged, as if it had only been cut off.
        """
        accepted = self.vote.accepted
        is_restarted = node_id in accepted.members and not accepted.joined(node_id, self.process)
        return self.restored == FINAL and is_restarted


class Step(IntEnum):
    PING = 0
    """Asks for the status, and announces that the sender's term is committed."""
    PREPARE = 1
    """Asks the node to stop serving, and to promise to accept no lower term than `Message.ballot`."""
    ACCEPT = 2
    """Asks the node to store `Message.proposal`."""


class Message(NamedTuple):
    """A request of the agreement protocol."""

    term: int
    """The term of the sender's committed configuration."""
    step: Step = Step.PING
    ballot: int = 0
    """The proposed term."""
    participants: frozenset[str] = frozenset()
    """The nodes that are asked to promise. In a poll, those that are late."""
    proposal: Configuration = Configuration()
    is_poll: bool = False
    """Whether the sender of a PING asks all nodes, and will propose a term if one is due."""

    @property
    def known_term(self) -> int:
        """The term whose configuration the response leaves out, because the sender has it."""
        return self.proposal.term or self.term
