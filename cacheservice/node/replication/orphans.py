"""Makes a deletion by scan hold for all copies.

Each node evicts on its own, so a replica may have an *orphan*: an entry that its primary lacks. A scan lists
only the primaries' entries. Its caller may delete them all, and after a failover the orphans would be served.

So before a scan's last page, each member *prunes*: it drops its orphans with the scan's prefix. That comes
after the listing, because an entry may be evicted just before its page. A node that is out learns the
prefixes from the term that admits it, and prunes before it counts as up to date.

Redis sends each eviction to its replicas instead. That costs on every write, and would not suffice here: a
replica that takes over for a while has evicted entries which the absent primary still has.
"""

import asyncio
from collections.abc import Callable

from cacheservice.clock import Clock
from cacheservice.errors import NotReady
from cacheservice.node.cluster.configuration import Configuration, covering
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.transport import PeerUnreachable, Transport
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.ordering.in_flight import InFlight
from cacheservice.node.rebalancing.plan import add_by_primary
from cacheservice.node.rebalancing.transfer import KEYS_PER_COMPARISON, TIMEOUT_MS
from cacheservice.node.returning.given_up_writes import GivenUpWrites
from cacheservice.node.shard.disk.disk import NOT_DURABLE
from cacheservice.node.shard.shard import Shard
from cacheservice.store import Store
from cacheservice.store.prefixes import Prefixes
from cacheservice.store.stripes import next_stripes
from cacheservice.util.scheduler import Scheduler
from cacheservice.util.steps import Steps, chunks

KEYS_PER_ROUND = 16_384
"""Number of keys after which the copies among them are compared. In a large cluster, few share a primary."""
ROUND_MS = 25
"""The same as a time, because a caller waits for each round."""
POLL_SECONDS = 0.005


class Orphans:
    """Prunes this node's shard, and remembers the scans that absent nodes miss."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        namespaces: Namespaces,
        scheduler: Scheduler,
        clock: Clock,
        ownership: Ownership,
        transport: Transport,
        in_flight: InFlight,
        given_up: GivenUpWrites,
        has_offers: Callable[[], bool],
    ) -> None:
        """`has_offers` tells whether this node has yet to offer its writes from a network partition."""
        self.dropped = 0
        self.scanned: tuple[str, ...] = ()
        """See `Progress.scanned`."""
        self.due: tuple[str, ...] = ()
        """The prefixes that were scanned while this node was out, until it has pruned them."""
        self._position = self._joined = 0
        self._shard = shard
        self._namespaces = namespaces
        self._node_id = node_id
        self._scheduler = scheduler
        self._clock = clock
        self._ownership = ownership
        self._transport = transport
        self._in_flight = in_flight
        self._given_up = given_up
        self._has_offers = has_offers

    def term_began(self, before: Configuration) -> None:
        current, joined = self._ownership.configuration, self._ownership.joined
        has_told_all = current.is_whole and current.records == before.records
        is_needed = not has_told_all or current.rebalancing_delay or current.may_be_split
        self.scanned = covering([*self.scanned, *current.scanned]) if is_needed else ()
        if joined and joined != self._joined:
            self.due, self._position, self._joined = covering([*self.due, *current.scanned]), 0, joined

    def may_exist(self, prefix: str) -> bool:
        """Whether a primary can lack entries with the prefix that another node has."""
        return ":" not in prefix or self._shard.part(prefix).evicts or self._is_volatile(prefix)

    def _is_volatile(self, key: str) -> bool:
        return self._namespaces.of(key).guarantee is Guarantee.VOLATILE

    def before_page(self, prefix: str) -> None:
        """Keeps a node that has returned from giving back entries behind the cursor of a scan.

        One that returns later makes the scan list everything again.
        """
        current = self._ownership.configuration
        if current.given_up is not None and not current.members.isdisjoint(current.given_up.processes):
            self._given_up.scanned(prefix)
        if current.may_be_split and not self._ownership.is_minority:
            self._record(prefix)

    def before_script_page(self, prefix: str) -> bool:
        """Like `before_page`, for a script. Returns whether to prune even if the namespace never evicts."""
        self.before_page(prefix)
        self._given_up.scanned(prefix)
        current = self._ownership.configuration
        may_return = current.given_up is not None or current.may_be_split
        return may_return and self._is_volatile(prefix)

    def _record(self, prefix: str) -> None:
        current = self._ownership.configuration
        if (current.rebalancing_delay or current.may_be_split or not current.is_whole) and self.may_exist(
            prefix
        ):
            self.scanned = covering([prefix, *self.scanned])

    async def await_in_flight(self, prefix: str) -> None:
        """Waits for evicted values that are on their way to other nodes. Call it after each listed page."""
        term, shard = self._in_flight.term, self._shard
        for delivery in self._in_flight.carrying(lambda key: key.startswith(prefix) and not shard.knows(key)):
            while delivery.outstanding and term == self._in_flight.term:
                self._check(term)
                await asyncio.sleep(POLL_SECONDS)

    async def prune(self, prefix: str, term: int, position: int, timeout_ms: int) -> int:
        """Does one round from a cursor of `next_stripes`, and returns the next cursor; 0 at the end.

        Raises NotReady unless this node serves in `term`, and the primaries respond.
        """
        self._check(term)
        self._given_up.scanned(prefix)  # Only their primary has listed colocated keys, and it may be lost.
        self._record(prefix)
        return await self._prune((prefix,), term, position, timeout_ms)

    async def catch_up(self) -> None:
        """Prunes what is `due`, while its keys have primaries. Raises NotReady; the next call continues."""
        while self.due and not self._ownership.configuration.awaits_excluded(self._node_id):
            self._position = await self._prune(self.due, self._ownership.term, self._position, TIMEOUT_MS)
            if not self._position:
                self.due = ()

    async def _prune(self, prefixes: tuple[str, ...], term: int, position: int, timeout_ms: int) -> int:
        prefix = Prefixes(prefixes).common
        parts = [part for part in self._parts_with_copies(prefix) if part.evicts]
        copies: dict[str, dict[str, int]] = {}
        seen, until = 0, self._clock.now_ms() + ROUND_MS
        while True:
            await self._scheduler.pause("scan")
            self._check(term)
            position, found = next_stripes(parts, prefix, position)
            seen += len(found)
            add_by_primary(self._node_id, self._ownership, found, prefixes, copies)
            if not position or seen >= KEYS_PER_ROUND or self._clock.now_ms() >= until:
                break
        comparisons = (self._compare(*each, term, timeout_ms) for each in copies.items())
        for failure in await asyncio.gather(*comparisons, return_exceptions=True):
            if failure is not None:
                raise NotReady(f"{failure}; retry") if isinstance(failure, PeerUnreachable) else failure
        self._check(term)
        return position

    def _parts_with_copies(self, prefix: str) -> list[Store]:
        shard, ownership = self._shard, self._ownership
        if not ownership.needs_replication:
            return []
        if ":" not in prefix:
            return list(shard.store.parts.values())
        is_elsewhere = (
            shard.colocation.namespace_of(prefix) and self._node_id not in ownership.holders(prefix).replicas
        )
        return [] if is_elsewhere else [shard.part(prefix)]

    async def _compare(self, primary: str, versions: dict[str, int], term: int, timeout_ms: int) -> None:
        """Drops the entries that the primary lacks, unless a write has replaced them meanwhile."""
        shard = self._shard
        async for keys in Steps(self._scheduler, "scan", chunks(versions, KEYS_PER_COMPARISON)):
            held = await self._transport.held(primary, keys, term=term, are_used=False, timeout_ms=timeout_ms)
            if NOT_DURABLE in held:
                raise NotReady(f"{primary} cannot write its journal; retry")
            orphans = [key for key, version in zip(keys, held, strict=True) if not version]
            async for part in Steps(self._scheduler, "scan", chunks(orphans)):
                self._check(term)
                for key in part:
                    if shard.stored_version(key) == versions[key]:
                        self.dropped += shard.drop_unowned(key)

    def _check(self, term: int) -> None:
        if term != self._ownership.term or not self._ownership.is_serving() or self._has_offers():
            raise NotReady(f"{self._node_id} does not serve in the term of the scan; retry")
