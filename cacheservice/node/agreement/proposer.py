"""Polls the nodes, and proposes the next configuration. agreement.py describes the protocol."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace

from xxhash import xxh3_64_intdigest

from cacheservice.clock import Clock
from cacheservice.node.agreement.agreement import PROPOSER_BITS, Agreement
from cacheservice.node.agreement.joining import knows_cluster, needs_all_seeds
from cacheservice.node.agreement.ring_changes import is_early
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.messages import Message, Status, Step
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.timeouts import HEARTBEAT_MS, QUORUM_RETRY_TICKS
from cacheservice.node.succession.succession import (
    Survey,
    changes_nothing,
    choose_participants,
    successor,
    without_unfit,
)


class Proposer:
    """`run` and `meet_seeds` must run in the background."""

    def __init__(self, agreement: Agreement, clock: Clock, peers: Peers, ownership: Ownership) -> None:
        self.slow_nodes: set[str] = set()
        """The nodes that the last poll found accused of late work. Only operators are told."""
        self._node_id = peers.node_id
        self._agreement = agreement
        self._absences = agreement.absences
        self._links = agreement.links
        self._seeds = agreement.seeds
        self._turns = agreement.turns
        self._clock = clock
        self._peers = peers
        self._unreachable = peers.unreachable
        self._ownership = ownership
        self._reviewing = asyncio.Lock()

    async def run(self) -> None:
        """Calls `review` whenever one is requested, unless another member polls the nodes first."""
        while True:
            await self._turns.take(self._agreement.known_nodes)
            # While all nodes stop, the slowest would exclude the others, and so outdate their snapshots.
            if self._agreement.takes_part() and not (
                self._peers.are_all_stopping() or self._is_others_turn()
            ):
                await self.review()

    def _is_others_turn(self) -> bool:
        """Whether this node has promised another proposer's term, which may still begin."""
        agreement, vote = self._agreement, self._agreement.vote
        steps = 2 if vote.accepted.term == vote.promised else 1
        return (
            vote.promised != self._ownership.term
            and vote.promised % (1 << PROPOSER_BITS) != self._own_bits()
            and agreement.participants.isdisjoint(self._unreachable)
            and self._clock.now_ms() < agreement.promised_at + steps * self._step_timeout_ms()
        )

    async def forget(self, node_ids: Iterable[str]) -> bool:
        """Gives up the entries and votes on the nodes' missing disks. Returns False if it must be retried."""
        return await self.review(frozenset(node_ids))

    async def meet_seeds(self) -> None:
        """Checks for missing seeds until this process has been in a majority. No proposal waits for that."""
        ownership = self._ownership
        while not self._seeds.has_had_majority:
            term = ownership.term
            if ownership.joined:
                await self._seeds.check(
                    self._agreement.status(), ownership.configuration.members, ownership.configuration
                )
                self._agreement.reconsider()
            if term == ownership.term:
                await self._agreement.changed(QUORUM_RETRY_TICKS * HEARTBEAT_MS)

    async def review(self, forgotten: frozenset[str] = frozenset()) -> bool:
        """Polls the nodes, and changes the configuration if needed. Returns False if that fails."""
        async with self._reviewing:
            promised_at = self._agreement.promised_at
            survey = await self._poll(forgotten)
            highest = max(status.vote.promised for status in survey.statuses.values())
            ballot = ((highest >> PROPOSER_BITS) + 1) << PROPOSER_BITS | self._own_bits()
            participants = self._choose(survey, ballot)
            self.slow_nodes = survey.slow_minority(survey.statuses) - participants
            if promised_at != self._agreement.promised_at or self._node_id not in participants:
                return False
            draft, current = successor(survey, participants, ballot), self._ownership.configuration
            if draft is None:
                self._agreement.missed_quorum()
                return False
            in_term = {
                each for each in participants if self._agreement.is_in_term(each, survey.statuses[each])
            }
            if in_term == current.members and current.term != self._agreement.ended_term:
                if in_term == participants and changes_nothing(current, draft):
                    return True
                if not forgotten and is_early(current, draft, survey.statuses):
                    self._turns.pause()  # Otherwise each rumour would start another poll.
                    return False
            if not self._is_premature(draft) and await self._propose(survey, participants, ballot):
                return True
            self._turns.request()
            return False

    def _is_premature(self, draft: Configuration) -> bool:
        """Whether the draft is of a half, which refuses edits, although the other half may just be exiting.

        A process closes its connections, its port and its lifelines one after the other. Until all that is
        known, it looks like the other side of a partition.
        """
        return (
            draft.volatile.is_contested and self._clock.now_ms() < self._links.disconnected_at + HEARTBEAT_MS
        )

    def _choose(self, survey: Survey, ballot: int) -> frozenset[str]:
        return without_unfit(survey, choose_participants(survey, self._node_id), ballot)

    async def _poll(self, forgotten: frozenset[str]) -> Survey:
        """Asks the nodes for their statuses. A member that is already late gets a fifth of the usual time."""
        late = (self._turns.take_suspects() | self._unreachable.keys()) - self._absences.dead()
        asked = sorted(
            self._agreement.known_nodes() - (self._unreachable.keys() - self._ownership.configuration.members)
        )
        message = Message(0, participants=frozenset(late.intersection(asked)), is_poll=True)
        statuses = await self._links.ask(
            asked, message, lambda each: self._links.timeout_ms // (5 if each in late else 1)
        )
        statuses[self._node_id] = self._agreement.status()
        if not knows_cluster(statuses):
            await self._prepare_founding(statuses)
        elif all(status.is_new for status in statuses.values()):
            await self._seeds.check(self._agreement.status(), statuses, Survey(statuses).latest())
        closed = {each for each, is_closed in self._unreachable.items() if is_closed}
        starting = {
            each for each, status in statuses.items() if not (status.ring_member or status.is_leaving)
        }
        ended = Survey(statuses).ended() - statuses.keys()
        alive = self._peers.view.active.union(statuses) - closed - ended - starting
        # A firewall can feign a closed port, and a proxy the end of a lifeline, so it takes both.
        stopped = frozenset(starting | ended & (closed | self._peers.view.left))
        dead = self._absences.dead() - alive
        overdue = self._absences.overdue().union(
            each
            for each, status in statuses.items()
            if status.is_leaving and status.progress.has_failing_disk
        )
        return Survey(
            statuses,
            alive,
            dead,
            overdue,
            forgotten,
            stopped,
            self._absences.has_waited_enough(),
            lacks_seeds=not self._seeds.are_met,
            silent_seeds=frozenset(self._seeds.silent),
            addresses=self._seeds.addresses(self._agreement.status(), statuses),
            min_members=self._ownership.min_members,
            lost_holders=self._absences.lost_holders(),
            expired_delay=self._ownership.configuration.delayed_since
            if self._absences.delay_left_ms() == 0
            else 0,
        )

    async def _prepare_founding(self, statuses: dict[str, Status]) -> None:
        """Looks for starting nodes and missing seeds before a cluster is founded, and updates `statuses`."""
        # If a node needs all seeds and one is silent, all nodes count as starting, so none founds a cluster.
        if unasked := self._peers.view.starting - statuses.keys() - self._unreachable.keys():
            statuses |= await self._agreement.statuses(unasked)
        if not knows_cluster(statuses):
            starting = {each for each, status in statuses.items() if not status.ring_member}
            is_durable = any(map(needs_all_seeds, statuses.values()))
            participants = choose_participants(Survey(statuses), self._node_id)
            met = participants | (starting - set(self._seeds.initial_pods if is_durable else ()))
            await self._seeds.check(self._agreement.status(), met, Configuration())
            if is_durable and self._seeds.silent:
                statuses |= {each: status._replace(ring_member=None) for each, status in statuses.items()}

    async def _propose(self, survey: Survey, participants: frozenset[str], ballot: int) -> bool:
        """Proposes the term `ballot` in two phases, PREPARE and ACCEPT; returns whether it is committed."""
        # Each phase needs all participants, because they will hold each other's writes.
        promises = await self._broadcast(participants, Message(0, Step.PREPARE, ballot, participants))
        if not all(
            each in promises
            and promises[each].vote.promised == ballot
            and promises[each].process == survey.statuses[each].process
            for each in participants
        ):
            return False
        promised = replace(survey, statuses={**survey.statuses, **promises})
        if promised.latest().term != survey.latest().term and self._choose(promised, ballot) != participants:
            return False  # Another proposer was faster, and may have excluded a participant.
        proposal = successor(promised, participants, ballot)
        if proposal is None:
            return False
        accepts = await self._broadcast(participants, Message(0, Step.ACCEPT, proposal=proposal))
        if not all(
            each in accepts
            and accepts[each].vote.accepted.term == ballot
            and accepts[each].is_vote_saved >= promises[each].is_vote_saved
            for each in participants
        ):
            return False
        self._agreement.commit(ballot)
        others = sorted((survey.statuses.keys() | self._agreement.known_nodes()) - {self._node_id})
        await self._links.send(others, Message(0), lambda _: self._links.timeout_ms)
        return True

    async def _broadcast(self, participants: frozenset[str], message: Message) -> dict[str, Status]:
        return await self._links.ask(sorted(participants), message, lambda _: self._step_timeout_ms())

    def _own_bits(self) -> int:
        """Returns the low bits of the terms that this process proposes."""
        return xxh3_64_intdigest(f"{self._node_id} {self._agreement.process}".encode()) % (1 << PROPOSER_BITS)

    def _step_timeout_ms(self) -> int:
        return self._links.timeout_ms + self._agreement.saver.timeout_ms
