"""Pings the members in turn, which renews the read lease, and looks for reasons for a new term."""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from itertools import count, filterfalse, islice

from cacheservice.clock import Clock
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.cluster.configuration import Configuration
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import Peers
from cacheservice.node.cluster.timeouts import HEARTBEAT_MS, QUORUM_RETRY_TICKS
from cacheservice.util.ticker import Ticker

_log = logging.getLogger(__name__)


class Heartbeats:
    """`run` must run in the background. It calls `on_heartbeat` every HEARTBEAT_MS."""

    def __init__(
        self,
        agreement: Agreement,
        clock: Clock,
        ticker: Ticker,
        peers: Peers,
        ownership: Ownership,
        on_heartbeat: Callable[[], None],
    ) -> None:
        self._agreement = agreement
        self._lateness = agreement.lateness
        self._turns = agreement.turns
        self._clock = clock
        self._ticker = ticker
        self._peers = peers
        self._ownership = ownership
        self._on_heartbeat = on_heartbeat
        self._round: list[str] = []
        """The other members, in the order in which they get heartbeats."""
        agreement.on_too_few_confirmations = self._ask_for_confirmations

    def term_began(self) -> None:
        current = self._ownership.configuration
        self._round = _heartbeat_round(current, self._peers.node_id)
        self._turns.take_suspects()  # All members have just responded, and are now busy resending writes.
        self._lateness.term_began({node_id: record.process for node_id, record in current.records.items()})

    async def run(self) -> None:
        ticker, ticks = self._ticker, count(1)
        self._watch_for_stalls()
        self._tick(0, 0)
        watching = ticker.repeat(self._ownership.max_stall_ms // 2, self._watch_for_stalls)
        beating = ticker.repeat(HEARTBEAT_MS, lambda: self._tick(next(ticks), ticker.late_ms))
        try:
            await asyncio.gather(watching, beating)
        finally:
            watching.cancel()
            beating.cancel()

    def _watch_for_stalls(self) -> None:
        """Shows `Ownership.is_serving` that this process runs, and regains the read lease after a stall."""
        if not self._ownership.is_serving() and self._ownership.resumed_at:
            self._ask_for_confirmations()

    def _ask_for_confirmations(self) -> None:
        """Pings two more members, as each confirmation does again until there is a majority.

        If a replaced node asked all at once, it would have to decode the new configuration from each.
        """
        agreement, ownership, links = self._agreement, self._ownership, self._agreement.links
        awaits_no_term = ownership.joined and agreement.vote.promised == ownership.term
        if awaits_no_term and ownership.configuration.members.isdisjoint(agreement.unreachable):
            unconfirmed = filterfalse(agreement.has_confirmed, self._round)
            agreement.tell_term(islice(filterfalse(links.is_pinging, unconfirmed), 2))

    def _tick(self, tick: int, late_ms: int) -> None:
        agreement, now = self._agreement, self._clock.now_ms()
        has_stalled = agreement.links.tick(now, late_ms)
        agreement.note_majority()
        agreement.absences.note_clients(now, has_quorum=agreement.has_quorum)
        self._judge_work(now, has_stalled=has_stalled)
        self._on_heartbeat()
        known = agreement.known_nodes()
        self._keep_only(known)
        in_turn = self._round[tick % max(1, len(self._round)) :][:1]
        for node_id in [*agreement.unreachable, *agreement.reports.full_namespaces, *in_turn]:
            agreement.links.ping(node_id)
        self._retry(tick, known)

    def _keep_only(self, known: set[str]) -> None:
        """Forgets the nodes that have neither keys nor a vote."""
        agreement, current = self._agreement, self._ownership.configuration
        agreement.links.keep_only(known)
        agreement.reports.keep_only(known, current.members)
        if others := self._peers.lifelines.keys() - agreement.voters() - current.noeviction_holders:
            for voter in others - {(node_id, each.disk) for node_id, each in current.away.items()}:
                del self._peers.lifelines[voter]

    def _retry(self, tick: int, known: set[str]) -> None:
        agreement, current = self._agreement, self._ownership.configuration
        # Events start most proposals. This retry is rarer in large clusters, where each node makes it.
        if tick % (1 + len(known) // 8) == 0:
            if known - current.members - agreement.unreachable.keys() or current.may_be_split:
                self._turns.request()
            agreement.reconsider()
        # It is no event when disks recover their quorum, the last unsent change leaves, or room appears.
        if tick % QUORUM_RETRY_TICKS == 0 and (
            current.unsent_to or not current.has_all_quorums or current.awaits_room
        ):
            if not (agreement.saver.is_saved or agreement.saver.is_overdue()):
                agreement.save_soon()
            self._turns.request()

    def _judge_work(self, now: int, *, has_stalled: bool) -> None:
        """Ends a heartbeat for `Lateness`, and asks for a review if the accused nodes have changed."""
        current, accused = self._ownership.configuration, self._lateness.accused
        records, members = current.records, current.processes
        if has_stalled or not members.keys().isdisjoint(self._peers.unreachable):
            self._lateness.excuse_all()
        for node_id in members if current.is_moving else ():
            if not current.volatile.is_present(node_id, records):
                self._lateness.excuse_warming(node_id)
        self._lateness.tick(members, now)
        if self._lateness.accused != accused:
            for node_id in sorted(self._lateness.accused - accused):
                _log.warning("%s keeps holding up writes; check its network, processor and disk", node_id)
            self._turns.request()


def _heartbeat_round(configuration: Configuration, node_id: str) -> list[str]:
    """Returns the other members, beginning after the node, so that all are pinged equally often.

    Machines take turns. Otherwise the workers of one that is cut off would renew each other's read leases
    for seconds, before they missed any other node.
    """
    workers: Counter[str] = Counter()
    places: dict[str, tuple[int, str]] = {}
    for each in sorted(configuration.members | {node_id}):
        domain = configuration.target_domains.get(each, each)
        workers[domain] += 1
        places[each] = workers[domain], domain
    own = places.pop(node_id)
    return sorted(places, key=lambda each: (places[each] < own, places[each]))
