"""A simulated cluster that has peers, and its links to them."""

import asyncio
from collections.abc import Mapping
from contextvars import Context
from dataclasses import dataclass, replace
from itertools import combinations
from typing import Any, TypeVar

from cacheservice.node.changes import Change
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.outbox_records import PREFIX, REMOVAL, TAG
from cacheservice.node.regions.messages import PeerStatus, RegionsConfig, Request, Response
from cacheservice.store.entry import shifted
from tests.simulation.regions.history import History
from tests.simulation.virtual_time import now
from tests.simulation.world import SimNode, World

Message = TypeVar("Message", Request, Response)

LATE_SECONDS = (0.2, 0.5, 1, 3, 8, 12)
RESTORE_MS = 1_000
"""More than a starting node takes to read its files."""


@dataclass
class Link:
    """The way of requests and responses to another region."""

    delay: float
    is_cut: bool = False
    """Whether all messages are lost."""
    refuses: bool = False
    """Whether requests fail at once. Responses pass."""
    disorder: float = 0
    """The probability that a message is late, and that it arrives twice."""
    recovers_at: float = 0
    """When the last request whose message was lost or late stops waiting."""

    def is_sound(self) -> bool:
        return not (self.is_cut or self.refuses or self.disorder) and now() >= self.recovers_at


class Region(World):
    """Also the `RegionTransport` of its nodes. Like a load balancer, it picks any ready node of a peer."""

    join_seconds = 0.5

    def __init__(
        self,
        seed: int,
        config: RegionsConfig,
        everywhere: Mapping[str, Region],
        history: History,
        **options: Any,
    ) -> None:
        super().__init__(seed, 0, virtual_nodes=8, **options)
        self.name = config.name
        self.regions_config = config
        self.region_transport = self
        self.uptime_ms = self.rng.randrange(10_000_000)
        self.links = {peer: Link(self.rng.choice((0.002, 0.08, 0.08, 0.15))) for peer in config.peers}
        self.records_sent = 0
        self._applied_removals: set[tuple[str, int, str, int]] = set()
        """Records and entries in all messages to other regions."""
        self.last_arrival = 0.0
        """When all messages that this region has sent will have arrived."""
        self._everywhere = everywhere
        self._history = history
        self._skews_ms: dict[str, int] = {}
        self._is_split = False

    def start(self, node_id: str) -> SimNode:
        """Each process has another wall clock, by which it ages the entries on its disk."""
        host = super().start(node_id)
        if saved_at := self.disks.snapshot_ms(node_id):
            setback_ms = self._skews_ms[node_id] - host.clock.skew_ms
            age_ms = host.clock.wall_ms() + setback_ms - saved_at + RESTORE_MS
            self._history.setbacks.append((now(), max(0, min(setback_ms, age_ms)) / 1_000))
        self._skews_ms[node_id] = host.clock.skew_ms
        return host

    def kill(self, node_id: str, *, loses_power: bool) -> None:
        """A killed process leaves its unchanged entries on the disk, and a loss of power leaves none."""
        shard = self.nodes[node_id].node.shard
        self.disks.outdate(node_id, lambda key, version: not loses_power and shard.version(key) == version)
        self.crash(node_id)

    def is_split(self) -> bool:
        """Whether two halves have gone on without each other, and are not reconciled yet. Poll it."""
        terms = [host.node.ownership.configuration for host in self.nodes.values()]
        sides = [each.members for each in terms if each.term]
        has_halves = any(one.isdisjoint(other) for one, other in combinations(sides, 2))
        is_united = all(each.is_stable and each.members == self.nodes.keys() for each in terms)
        self._is_split = has_halves or (self._is_split and not is_united)
        return self._is_split

    def note(self, what: str) -> None:
        super().note(f"{self.name} {what}")

    def statuses(self) -> list[PeerStatus]:
        """Returns each node's view of each peer."""
        parts = [host.region_part for host in self.nodes.values()]
        return [status for part in parts if part is not None for status in part.status()]

    async def call(self, region: str, request: Request, *, timeout_ms: int) -> Response:
        peer, loop, deadline = (
            self._everywhere[region],
            asyncio.get_running_loop(),
            now() + timeout_ms / 1_000,
        )
        outcome: asyncio.Future[Response | None] = loop.create_future()

        def finish(response: Response | None) -> None:
            if not outcome.done():
                outcome.set_result(response)

        def respond(task: asyncio.Task[Response] | None) -> None:
            response = None if task is None or task.cancelled() or task.exception() else task.result()
            if request.records and not (response and not response.refused):
                peer.note(f"refuses {response.refused if response else 'all'} of {label}")
            if response is not None:
                peer.records_sent += len(response.entries)
                self._record_removals(region, request, response, sent)
            for delay in peer._delays(self.name, deadline):
                arrived = response and _rebased(response, peer, self, delay)
                loop.call_later(delay, finish, arrived, context=Context())

        def arrive(arrived: Request) -> None:
            if hosts := [host for host in peer.nodes.values() if host.is_open]:
                host = peer.rng.choice(hosts)
                assert host.region_part is not None
                peer.note(
                    f"{host.node_id} gets {label}: {request.records} {[each.key for each in request.entries]}"
                )
                host.spawn(host.region_part.handle(arrived, timeout_ms)).add_done_callback(respond)
            else:
                respond(None)

        sent, label = now(), f"{request.action.name} from {self.name} at {now():.4f}"
        self.records_sent += len(request.records)
        if self.links[region].refuses:
            deadline = now() + self.links[region].delay
        else:
            for delay in self._delays(region, deadline):
                loop.call_later(delay, arrive, _rebased(request, self, peer, delay), context=Context())
        timer = loop.call_at(deadline, finish, None)
        response = await outcome
        timer.cancel()
        if response is None:
            raise PeerUnreachable(region, "no response", maybe_executed=True)
        return response

    def _record_removals(self, region: str, request: Request, response: Response, sent: float) -> None:
        for position, record in enumerate(request.records):
            if (
                record.kind in (REMOVAL, TAG, PREFIX)
                and len(record.path) == 1
                and position not in response.refused
            ):
                removal = region, record.kind, record.name, record.stamp
                if removal not in self._applied_removals:  # A repetition says nothing about later removals.
                    self._applied_removals.add(removal)
                    self._history.removals[self.name, region, record.name].append((sent, now()))

    def _delays(self, region: str, deadline: float) -> list[float]:
        """Returns the delay of each copy of a message that arrives."""
        link, rng = self.links[region], self.rng
        if link.is_cut:
            link.recovers_at = max(link.recovers_at, deadline)
            return []
        delays = [link.delay * rng.uniform(1, 1.3)]
        if rng.random() < link.disorder:
            delays[0] += rng.choice(LATE_SECONDS)
            link.recovers_at = max(link.recovers_at, min(deadline, now() + delays[0]))
        if rng.random() < link.disorder:
            delays.append(link.delay + rng.choice(LATE_SECONDS))
        self.last_arrival = max(self.last_arrival, now() + max(delays))
        return delays


def _rebased(message: Message, sender: Region, receiver: Region, delay: float) -> Message:
    """Moves the entries to the receiver's clock. As on the wire, they do not age in transit."""
    ms = receiver.uptime_ms - sender.uptime_ms + int(delay * 1_000)
    entries = [
        Change(each.key, each.version, each.packed and shifted(each.packed, ms)) for each in message.entries
    ]
    return replace(message, entries=entries)
