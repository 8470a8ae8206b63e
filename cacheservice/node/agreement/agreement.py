"""Makes the nodes agree on each configuration, and notices when a new one is needed.

A write needs all holders of its key, so a silent node must be excluded before writes can go on. No node can
decide that alone: if two excluded each other, both would act as the primary. Gossip cannot either, because
nodes hear its news at different times. So the members are recorded in a configuration, whose number is the
term, and a replica refuses the changes of any other term.

The configuration is one register that any node may change, as in CASPaxos (Rystsov, 2018). A proposer polls
the nodes, and goes on only if there is something to change and a quorum for it. Two round trips follow. In
the first, the participants stop serving, and promise to refuse older proposals. In the second, they accept
the next configuration. They serve again once all have accepted. Only plain reads of keys that keep their
primary go on meanwhile. succession.py decides what is proposed; node/__init__.py defines the words.

For example, n1 stalls in term 7. A write of n2 waits for it in vain, and so does a ping. n2 polls n3, and
both promise and accept term 8, without n1. When n1 wakes up and replicates a write of term 7, they refuse it,
so n1 cannot acknowledge it. A later term admits n1 again, as a node that has missed writes.

This file has the acceptor and its read lease. proposer.py and heartbeats.py drive it; see
`Node.run_agreement`. The caller passes the other nodes' messages to `handle`. It must call `admit` before it
stores another node's changes, and again after any wait, in which the term may have ended. It calls `suspect`
when a node is late, and `reconsider` when the gossip view or its own `Progress` has changed.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Protocol

from cacheservice.clock import Clock
from cacheservice.errors import NotReady
from cacheservice.node.agreement.joining import SeedCheck
from cacheservice.node.agreement.lateness import Lateness
from cacheservice.node.agreement.links import Links
from cacheservice.node.agreement.peer_reports import PeerReports
from cacheservice.node.agreement.ring_changes import Siblings
from cacheservice.node.agreement.turns import Turns
from cacheservice.node.agreement.votes import VoteSaver, VoteStorage
from cacheservice.node.cluster.absences import Absences
from cacheservice.node.cluster.configuration import Configuration, only_term
from cacheservice.node.cluster.messages import Lifeline, Message, Progress, Recovered, Status, Step, Vote
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.timeouts import INFINITE_MS, READ_LEASE_MS
from cacheservice.node.cluster.transport import Transport
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.returning.given_up import may_end_listing
from cacheservice.node.shard.shard import Shard
from cacheservice.node.succession.lagging import may_advance
from cacheservice.node.succession.noeviction import has_copied
from cacheservice.node.tasks import Tasks
from cacheservice.ring import RingMember

_log = logging.getLogger(__name__)

PROPOSER_BITS = 20
"""Number of low bits of a term that tell proposers apart. The other bits count the terms."""


class Replication(Protocol):
    """The rest of the node, as `Agreement` sees it. `Node` implements it."""

    def progress(self) -> Progress: ...

    async def finish_writes(self, node_ids: Collection[str]) -> None:
        """Waits until the nodes have responded to all replicated writes in flight."""

    def term_began(self, before: Configuration, *, is_unbroken: bool) -> None:
        """Is called after `Ownership.adopt`. With `is_unbroken`, this node was a member since `before`."""


class Agreement:
    """A node's acceptor, and what the rest of the node asks about terms."""

    def __init__(
        self,
        process: int,
        storage: VoteStorage | None,
        shard: Shard,
        namespaces: Namespaces,
        clock: Clock,
        peers: Peers,
        transport: Transport,
        ownership: Ownership,
        replication: Replication,
        timeout_ms: int,
    ) -> None:
        """`process` is the node's `MemberRecord.process`. A node has `timeout_ms` to respond to a ping."""
        self.process = process
        self.disk = process if storage is None else storage.disk
        self.links = Links(self, clock, peers, transport, ownership, timeout_ms)
        self.saver = VoteSaver(storage)
        self.turns = Turns(clock, peers, ownership)
        self.absences = Absences(clock, peers, ownership)
        self.lateness = Lateness(peers.node_id)
        self.reports = PeerReports(namespaces.guarantees_digest())
        self.seeds = SeedCheck()
        self.on_vote: Callable[[], None] = lambda: None
        """Called when the result of `has_gone_on_without` may have changed."""
        self.on_status: Callable[[str, Status], None] = lambda _node_id, _status: None
        """Called with each response of another node."""
        self.on_too_few_confirmations: Callable[[], None] = lambda: None
        """Called when a member has confirmed the term after a stall, but a majority has yet to."""
        self.unreachable = peers.unreachable
        """The nodes that did not respond to the last message, and for each whether its port is closed."""
        self.has_quorum = True
        """False if the last attempt to change the configuration found too few nodes."""
        self.lacks_majority = True
        """Whether this node has no term or quorum, or is in a minority or a half. Clients prefer others."""
        self.on_majority_change: Callable[[], None] = lambda: None
        """Called when `lacks_majority` has changed."""
        self.is_lease_withheld = False
        self.terms = 0
        """Number of configurations that this process has adopted."""
        self.recovered = Recovered()
        """What the node has restored from its disk. Recovery sets it before the node enters the ring."""
        self.restart_ms = 0
        """See `Status.restart_ms`. Set it before the node leaves the ring."""
        self.promised_at = -INFINITE_MS
        self.participants: frozenset[str] = frozenset()
        """The participants of the promised term. Only their writes are still stored."""
        self.has_retired = False
        self.ended_term = -1
        """The last term that `end_term` has asked to replace."""
        self._node_id = peers.node_id
        self._shard = shard
        self._namespaces = namespaces
        self._clock = clock
        self._peers = peers
        self._ownership = ownership
        self._replication = replication
        self._vote = Vote() if storage is None else storage.vote
        self._retention_digest = namespaces.retention_digest()
        self._noeviction_digest = namespaces.noeviction_digest()
        self._near_cache_names = namespaces.near_cache_names()
        self._siblings = Siblings(peers.node_id)
        self._confirmed_at: dict[str, int] = {}
        """By member, when the message was sent whose response has last confirmed this term."""
        self._awaited_pings: set[str] = set()
        """The nodes for which `confirm_reachable` has held back a request."""
        self._tasks = Tasks()
        self._changed = asyncio.Event()

    # Reports and requests from the rest of the node.

    def suspect(self, node_id: str, is_read: bool = False) -> None:
        """Reports that a node is late. It is excluded unless it responds to a ping quickly."""
        if node_id in self._ownership.configuration.members:
            if node_id != self._node_id:
                self.lateness.missed(node_id, is_read)
            self.turns.suspect(node_id)

    def end_term(self, term: int, node_id: str) -> None:
        """Asks for a new term, so that a node refuses unanswered changes of `term` if they arrive late."""
        if term == self._ownership.term:
            self.ended_term = term
            self.suspect(node_id)

    def reconsider(self) -> None:
        """Proposes a new configuration if one is due. Call it when the view or the `Progress` has changed."""
        if self._is_change_due():
            self.turns.request()

    def _is_change_due(self) -> bool:
        """Whether this node knows a reason for a new term, so that it should poll the others."""
        current, ring_member = self._ownership.configuration, self._ring_member()
        if not self._ownership.joined:
            return ring_member is not None or current.needs(self._node_id)
        progress = self._replication.progress()
        return (
            current.term != self._vote.promised
            or current.term == self.ended_term
            or (self.seeds.are_met and not current.volatile.majority_term)
            or not progress.unsent_to <= current.unsent_to
            or not all(flush.version for flush in progress.flushes)
            or ring_member != self._ring_member_in(current.target)
            or not current.members.isdisjoint(self.unreachable)
            or not current.members.isdisjoint(self.lateness.accused)
            or not current.members.isdisjoint(self._peers.view.left)
            or not self.absences.excluded_since.keys().isdisjoint(
                self.absences.dead() | self.absences.overdue()
            )
            or self.absences.delay_left_ms() == 0
            or bool(self.absences.lost_holders())
            or has_copied(current, progress)
            or may_end_listing(current, self._node_id, progress)
            or may_advance(current, self._node_id, progress)
        )

    def record_lifeline(self, lifeline: Lifeline) -> None:
        """Records a message on the lifeline to another node, or the lifeline's end."""
        self._peers.lifelines[lifeline.node_id, lifeline.disk] = lifeline
        self.reconsider()

    def has_gone_on_without(self, node_id: str, process: int) -> bool:
        """Whether this node's accepted or committed term has excluded another node's process."""
        known = self._vote.accepted, self._ownership.configuration
        return any(each.term and not each.joined(node_id, process) for each in known)

    def retire(self) -> None:
        """Stops serving and proposing for good: the node stops, or another process has taken over its id."""
        self.has_retired = True
        self._ownership.end_lease()

    def withhold_lease(self, is_withheld: bool) -> None:
        """Keeps this node from serving. Afterwards, it serves once its term is confirmed again."""
        self.is_lease_withheld = is_withheld
        if is_withheld:
            self._ownership.end_lease()
        elif len(self._ownership.configuration.members) == 1:
            self._renew_read_lease(INFINITE_MS)

    def tell_term(self, node_ids: Iterable[str]) -> None:
        for node_id in node_ids:
            self.links.ping(node_id)

    def confirm_reachable(self, node_id: str) -> bool:
        """Returns False, and pings the node, if this one is excluded and has not heard from it since.

        After a stall, `unreachable` is outdated, and not every request to a silent node can be abandoned.
        """
        since = self.absences.excluded_since.get(self._node_id)
        if since is None or self.links.has_responded(node_id, since):
            return True
        self._awaited_pings.add(node_id)
        self.links.ping(node_id)
        return False

    def waits_to_leave(self) -> bool:
        """Whether this node is stopping, but no handoff of its keys has begun."""
        return (
            self._ring_member() is None
            and self._ring_member_in(self._ownership.configuration.target) is not None
        )

    async def changed(self, timeout_ms: int) -> None:
        """Waits up to `timeout_ms` until a request that is held back may fare differently.

        That is when a term begins, the read lease is regained, a quorum is missed, or a ping of
        `confirm_reachable` ends.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1_000):
                await self._changed.wait()

    @property
    def vote(self) -> Vote:
        return self._vote

    async def statuses(self, node_ids: Iterable[str]) -> dict[str, Status]:
        """Returns the statuses of this node, and of the given nodes that respond."""
        asked = sorted(set(node_ids) - {self._node_id})
        return await self.links.ask(asked, Message(0), lambda _: self.links.timeout_ms) | {
            self._node_id: self.status()
        }

    def close(self) -> None:
        self._tasks.cancel()
        self.saver.close()
        self.links.close()

    # The acceptor.

    def admit(self, sender: str, term: int) -> None:
        """Raises NotReady unless this node may store changes that `sender` made in `term`."""
        promised, accepted, is_committed = self._vote
        if not is_committed:
            self.commit(term)
        is_current = term == accepted.term == self._ownership.term and self._ownership.joined
        if not (is_current and (promised == term or sender in self.participants)):
            raise NotReady("the cluster's configuration has changed")
        if self.has_retired or self._peers.are_all_stopping():
            raise NotReady("all nodes are stopping")  # This node's final snapshot may have begun.
        if not self._ownership.is_serving() and self._has_stalled_past_lease():
            # Entries are dated by their arrival. These may have waited for all of the stall, and in a merge
            # they would seem later than the writes that the sender has made without this node.
            raise NotReady("this node was paused, and its term is not confirmed yet")

    def _has_stalled_past_lease(self) -> bool:
        """Whether the read lease has ended in a stall, and no term was confirmed or promised since."""
        ownership = self._ownership
        return ownership.resumed_at > max(0, self.promised_at) and not ownership.has_read_lease()

    async def handle(self, sender: str, message: Message) -> Status:
        """Responds to a message. The status shows whether this node has promised or accepted."""
        if message.step is Step.PING:
            return self.handle_ping(sender, message)
        self.commit(message.term)
        if message.step is Step.PREPARE and message.ballot > self._vote.promised:
            self._vote = self._vote._replace(promised=message.ballot)
            self.participants = message.participants
            self.promised_at = self._clock.now_ms()
            self._ownership.suspend_lease(self.promised_at + READ_LEASE_MS)
            if message.term > self._ownership.term:  # This node has missed a term.
                self._ownership.end_lease()
            await self._save()
            with suppress(TimeoutError):
                async with asyncio.timeout(self.links.timeout_ms / 2_000):
                    await self._replication.finish_writes(message.participants)
        elif (
            message.step is Step.ACCEPT
            and self._vote.accepted.term < message.proposal.term == self._vote.promised
        ):
            self._vote = Vote(message.proposal.term, message.proposal)
            self._ownership.expect(message.proposal, message.proposal.joined(self._node_id, self.process))
            self.on_vote()
            await self._save()
        return self.status(message.known_term)

    def handle_ping(self, sender: str, message: Message) -> Status:
        """The part of `handle` that never waits."""
        self.commit(message.term)
        if sender in self.unreachable or message.term > self._ownership.term:
            if message.term > self._ownership.term and sender in self._ownership.configuration.members:
                self._ownership.end_lease()
            self.links.ping(sender)
        if message.is_poll:
            has_own_reason = self.ended_term == self._ownership.term or self.absences.has_waited_enough()
            self.turns.yield_to(
                sender, has_suspects=bool(message.participants), has_own_reason=has_own_reason
            )
        return self.status(message.known_term)

    def status(self, known_term: int = -1) -> Status:
        """Returns this node's status. It omits the accepted configuration if that is of `known_term`."""
        vote, ring_member = self._vote, self._ring_member()
        floor = vote.accepted.first_version
        is_waiting = self._clock.now_ms() < self.recovered.awaited_until
        if vote.accepted.term == known_term:
            vote = Vote(vote.promised, only_term(known_term), vote.is_committed)
        return Status(
            self.process,
            self.disk,
            ring_member,
            ring_member is None and self.takes_part(),
            self._namespaces.guarantees,
            vote,
            self.saver.is_saved,
            max(floor, self._shard.next_version()),
            len(self._shard.store),
            frozenset(self.unreachable),
            tuple(
                each
                for each in self._peers.lifelines.values()
                if each.has_ended or each.node_id in self.unreachable
            ),
            self.recovered.restored,
            self.recovered.has_journal_gap,
            self._replication.progress(),
            uncertain_ms=self.recovered.uncertain_ms,
            is_new=not self._ownership.served_under.joined(self._node_id, self.process),
            accused=self.lateness.accused,
            dropped_for_room=self._shard.dropped_for_room,
            full_namespaces=self._shard.full_namespaces,
            guarantees_digest=self.reports.guarantees_digest,
            retention_digest=self._retention_digest,
            completion_gaps_ms=self._shard.completions.gaps_ms(self._clock.now_ms()),
            restart_ms=self.restart_ms,
            resumed_process=self.recovered.resumed_process,
            awaited=self.recovered.awaited if is_waiting else frozenset(),
            noeviction_digest=self._noeviction_digest,
            near_cache_names=self._near_cache_names,
            has_noeviction_entries=self.recovered.has_noeviction_entries,
            away_ms=self.absences.away_ms(),
            view_digest=self._peers.view.digest,
            moves_with=self._siblings.awaited(self._peers.view, self._clock.now_ms()),
        )

    def _ring_member(self) -> RingMember | None:
        return None if self.has_retired else self._peers.view.ring.by_id.get(self._node_id)

    def _ring_member_in(self, ring: Iterable[RingMember]) -> RingMember | None:
        return next((each for each in ring if each.node_id == self._node_id), None)

    async def _save(self) -> None:
        await self.saver.save(self._vote)

    def save_soon(self) -> None:
        self._tasks.keep(asyncio.create_task(self._save()))

    def commit(self, term: int) -> None:
        """Adopts the accepted configuration, if `term`, which is known to be committed, is its term."""
        if term and term == self._vote.accepted.term and not self._vote.is_committed:
            self._vote = self._vote._replace(is_committed=True)
            self.save_soon()
            if term > self._ownership.term:
                self._adopt(self._vote.accepted)

    def _adopt(self, configuration: Configuration) -> None:
        ownership = self._ownership
        before, joined = ownership.configuration, configuration.joined(self._node_id, self.process)
        if before.rebalancing_delay is not None and not configuration.is_partial:
            absent_nodes = ", ".join(sorted(before.rebalancing_delay.absent_nodes))
            _log.info(
                "no longer delaying rebalancing for %s: %s", absent_nodes, self._why_replaced(configuration)
            )
        is_unbroken = joined > 0 and joined == ownership.joined
        self._vote = self._vote._replace(promised=max(self._vote.promised, configuration.term))
        self.absences.term_began(before, configuration, is_unbroken=is_unbroken)
        self.has_quorum = True
        self._shard.term_began(configuration.term, configuration.first_version)
        self.terms += 1
        self._confirmed_at.clear()
        ownership.adopt(configuration, joined)
        self.on_vote()
        if joined and configuration.has_all_quorums:
            self.recovered = self.recovered._replace(has_journal_gap=False)  # The term has recorded it.
        if joined and not configuration.volatile.is_minority:
            self.seeds.joined_majority()
            self.recovered = self.recovered._replace(awaited=frozenset())
        ownership.end_lease()
        self._renew_read_lease(INFINITE_MS if len(configuration.members) == 1 else self.promised_at)
        _log_change(before, configuration)
        self._replication.term_began(before, is_unbroken=is_unbroken)
        if joined:
            ownership.served_under = configuration
        self._notify()
        self.turns.withdraw()
        self.reconsider()
        if before.may_be_split and not configuration.may_be_split:
            self.turns.request()  # Strict namespaces may begin now.

    def _why_replaced(self, after: Configuration) -> str:
        """Says, as far as this node can tell, why the next configuration no longer delays rebalancing."""
        before, left_ms = self._ownership.configuration, self.absences.delay_left_ms()
        if not before.away.keys().isdisjoint(after.given_up_away):
            return "another node is lost. Its unchanged entries still count if it returns in time"
        if self._replication.progress().dropped_hints:
            return "this node cannot list all that it has missed"
        if not before.away.keys().isdisjoint(after.records):
            return "it is back, but with other files or settings, or with writes of its own"
        if before.target != after.target:
            return "other nodes have come or gone"
        if left_ms is not None and left_ms < READ_LEASE_MS:
            return "its time is up, or its process has ended"
        return "see the other nodes' logs"

    def _renew_read_lease(self, confirmed_at: int) -> None:
        ownership = self._ownership
        may_serve = ownership.joined and not (self.has_retired or self.is_lease_withheld)
        if may_serve and self._vote.promised == ownership.term:
            had_expired = not ownership.is_serving()  # This also brings `resumed_at` up to date.
            if confirmed_at < ownership.resumed_at:
                return
            ownership.resumed_at = 0
            ownership.read_lease_until = max(ownership.read_lease_until, confirmed_at + READ_LEASE_MS)
            if ownership.is_serving():
                self.has_quorum = True
                if had_expired:
                    self._notify()

    def _notify(self) -> None:
        self.note_majority()
        self._changed.set()
        self._changed = asyncio.Event()

    # The other nodes' responses.

    def learn(self, node_id: str, status: Status, sent_at: int) -> None:
        """Takes in another node's status: adopts a later term, or renews the read lease in this one."""
        self.on_status(node_id, status)
        self.reports.record(node_id, status)
        _, theirs, is_committed = status.vote
        if is_committed:
            self.commit(theirs.term)
            current = self._ownership.configuration
            # The vote of a restarted or retired node does not depose a minority; see `Survey.latest`.
            is_serving = status.takes_part and not status.is_new
            if theirs.supersedes(current) and (is_serving or not self._is_in_minority()):
                self._adopt(theirs)
        self.absences.learn(node_id, status)
        members = self._ownership.configuration.members
        if self.is_in_term(node_id, status) and members.isdisjoint(self.unreachable):
            self._confirmed_at[node_id] = max(sent_at, self._confirmed_at.get(node_id, 0))
            if self._ownership.resumed_at and self._may_have_been_replaced():
                self.on_too_few_confirmations()
            else:
                self._renew_read_lease(sent_at)

    def _is_in_minority(self) -> bool:
        """Whether this node lists its writes, or has accepted a term in which it will."""
        pending = self._ownership.configuration if self._vote.is_committed else self._vote.accepted
        known = self._ownership.configuration, pending
        return any(each.may_be_split and each.joined(self._node_id, self.process) for each in known)

    def _may_have_been_replaced(self) -> bool:
        """Whether the voters that have not confirmed the term since a stall could have begun another.

        One member's word is not enough: both may have been replaced. A minority needs all its members.
        """
        current = self._ownership.configuration
        majority = len(current.volatile.voters[-1]) // 2 + 1
        return sum(map(self.has_confirmed, current.members)) < min(majority, len(current.members))

    def has_confirmed(self, node_id: str) -> bool:
        """Whether a member has confirmed the term since `Ownership.resumed_at`. This node counts."""
        return node_id == self._node_id or self._confirmed_at.get(node_id, 0) >= self._ownership.resumed_at

    def pinged(self, node_id: str, status: Status | None) -> None:
        """Wakes the requests that await the ping. Requests a poll if a member is silent or in trouble."""
        if node_id in self._awaited_pings:
            self._awaited_pings.remove(node_id)
            self._notify()
        members = self._ownership.configuration.members
        if node_id in members and (
            status is None
            or (status.unreachable | status.accused) & members
            or status.progress.has_failing_disk
            or not self.is_in_term(node_id, status)
        ):
            self.turns.request()

    def is_in_term(self, node_id: str, status: Status) -> bool:
        """Whether the node is a member that has promised no other term than this node's."""
        current = self._ownership.configuration
        return status.vote.promised == current.term and current.joined(node_id, status.process) > 0

    # For the proposer and the heartbeats.

    def takes_part(self) -> bool:
        return self._node_id in self._peers.view.active and not self.has_retired

    def known_nodes(self) -> set[str]:
        """Returns the other nodes that hold keys or have a vote."""
        awaited = self._ownership.configuration.noeviction_holders
        known = {node_id for node_id, _ in self.voters() | awaited} | self._peers.view.active
        if not self._ownership.term:  # Starting nodes may be founding a cluster before gossip says so.
            known |= self._peers.view.starting
        return known - {self._node_id}

    def voters(self) -> frozenset[tuple[str, int]]:
        return self._vote.accepted.voters | self._ownership.configuration.voters

    def missed_quorum(self) -> None:
        self.has_quorum = False
        self._notify()

    def note_majority(self) -> None:
        ownership = self._ownership
        lacks = not (self.has_quorum and ownership.term) or ownership.configuration.volatile.is_minority
        if lacks != self.lacks_majority:
            self.lacks_majority = lacks
            self.on_majority_change()


def _log_change(before: Configuration, after: Configuration) -> None:
    voters = dict(before.volatile.voters[-1]) if before.term and not before.may_be_split else {}
    unheard = before.volatile.absent_voters(after.records).intersection(voters) if voters else set()
    if not after.volatile.disks and (not before.term or before.volatile.disks):
        _log.warning("dropping any entries of default keys: no node has an up-to-date copy of them")
    elif unheard and 2 * len(unheard) >= len(voters):
        _log.warning(
            "keeping the entries of default keys, although some may be outdated: %s may have changed them "
            "(docs/consistency.md#without-a-majority)",
            ", ".join(sorted(unheard)),
        )
    if before.members != after.members:
        excluded = ", ".join(sorted(after.records.keys() - after.members))
        _log.info(
            "term %d: writes go to %s%s",
            after.term >> PROPOSER_BITS,
            ", ".join(sorted(after.members)),
            excluded and f"; keeping hints for {excluded}",
        )
