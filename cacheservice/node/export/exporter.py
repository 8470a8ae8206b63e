"""A node's part of an export or a scan.

All progress is in the caller's cursor: the ranges of sort keys that are still unread. The primary of the
first range reads its own parts of these, and removes them from the cursor. So no key comes twice, whichever
node continues. Indexes are only caches, which any node rebuilds from the cursor.
"""

import asyncio
from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from secrets import token_bytes
from typing import NamedTuple, Protocol

from cacheservice.clock import Clock
from cacheservice.errors import EntriesLost, NotReady, Overloaded
from cacheservice.node.cluster.ownership import Holders, Layout, Ownership
from cacheservice.node.collections.large import Large, large_in
from cacheservice.node.export.index import KeyIndex, bound_at, point_of
from cacheservice.node.export.pieces import Piece, Within
from cacheservice.node.export.pins import Pins
from cacheservice.node.export.sections import Sections
from cacheservice.node.memory.budgets import UNRESTRICTED, Budgets
from cacheservice.node.namespaces import Guarantee, Namespaces
from cacheservice.node.shard.shard import Shard
from cacheservice.store import version_of
from cacheservice.store.locators import Locators
from cacheservice.util.scheduler import Scheduler

INDEX_BYTES = 16 << 20
"""Memory for all indexes. An export whose keys do not fit takes several passes over the store."""
INDEX_BYTES_PER_ENTRY = 2
"""Memory that indexes may always take for each stored entry, so that the number of passes is bounded."""
MIN_INDEX_BYTES = 256 << 10
"""Memory that indexes may take however much other state the node holds."""
MAX_EXPORTS = 32
"""Maximum number of indexes for the exports of an account. Its scans have as many of their own."""
ID_BYTES = 16
MAX_RANGES = 1_024
"""Maximum number of ranges in a cursor."""
PAGE_MS = 50
"""Time after which a page is returned even if it is empty, so that exports take turns."""
STEP_WORK = 192
"""Number of keys, cells or elements of collections after which a step of the scheduler ends."""
IDLE_MS = 2_000
"""Time without a request after which an index gives way to another one."""
EXPIRY_SECONDS = 30
"""Time without a request after which an index is dropped."""
_SPAN_WORK = 8
"""Work that is added to each number that `_steps` yields: the fixed cost of a range or a collection."""
_ARCS_PER_STEP = 32


@dataclass(slots=True)
class Cursor:
    """The state of an export between two pages."""

    export_id: bytes
    prefix: str
    history: tuple[int, int]
    """`Configuration.history` at the export's start."""
    unread: deque[tuple[bytes, bytes]]
    """Ascending, disjoint ranges of sort keys, each from its start to before its end."""
    missing: tuple[str, ...] = ()
    """Nodes whose entries may have been left out so far."""
    rows_per_second: int = 0
    """The caller's rate limit; 0 for none."""
    allows_partial: bool = False
    is_scan: bool = False
    """Scans are often abandoned after a page, so their indexes give way sooner."""
    sections: int = 0
    """`Sections.digest` at the export's start."""
    within: Within | None = None
    """A large collection to read before the ranges."""
    account: str = ""
    """The caller's account, which `Exporter.fill` sets. It is not in the token, which a caller can forge."""
    term: int = 0
    """For a scan, the term in which its present pass began; 0 if nothing is to be pruned."""
    repeats: int = 0
    may_lack: bool = False
    """Whether `Node.may_lack_entries` held for any page of a scan."""
    pruning: tuple[str, int] = ("", 0)
    """The member that prunes next, and the position in its store; see replication/orphans.py."""

    @property
    def has_more(self) -> bool:
        return bool(self.unread) or self.within is not None


class Page(Protocol):
    """Collects the entries of a response: a `PageWriter` as columns, an `EntryPage` as they are."""

    is_full: bool
    large_key: str
    """Set if `add` has ended with a large collection, which the following pages must have."""

    @property
    def rows(self) -> int: ...

    def takes(self, stored: bytes, now: int, /) -> bool: ...

    def add(self, found: dict[bytes, bytes], start: bytes, end: bytes, now: int) -> bytes: ...

    def add_piece(self, key: str, stored: bytes, large: Large, start: int, now: int) -> Piece: ...

    def write_contents(self, wall_ms: int, /) -> Iterable[int]: ...


class _Name(NamedTuple):
    account: str
    export_id: bytes
    prefix: str
    is_scan: bool


class _Cached(NamedTuple):
    keys: KeyIndex
    used_at: int
    expiry: asyncio.TimerHandle


class _Spans:
    """The ring of one section as a node sees it. Neighbouring arcs that it treats alike form one span.

    In a small store, an export spends its time on spans, and not on keys.
    """

    def __init__(self, layout: Layout, node_id: str, common_prefix: str) -> None:
        self.ends: list[int] = []
        self.holders: list[Holders] = []
        """The holders of each span's first arc."""
        self.is_complete = False
        self._layout = layout
        self._node_id = node_id
        self._common_prefix = common_prefix
        self._last_kind: tuple[bool, bool, bool] | None = None

    def extend(self) -> None:
        """Adds the ring's next few arcs to the spans. Call it until `is_complete`."""
        position = self.ends[-1] if self.ends else 0
        for _ in range(_ARCS_PER_STEP):
            holders, position = _arc_at(self._layout, self._common_prefix, position)
            kind = holders.primary == self._node_id, bool(holders.primary), bool(holders.in_sync)
            if kind == self._last_kind:
                self.ends[-1] = position
            else:
                self.ends.append(position)
                self.holders.append(holders)
            self._last_kind, self.is_complete = kind, position >= 1 << 64
            if self.is_complete:
                return


class Exporter:
    """Fills pages with the entries whose primary this node is, one page at a time. Accounts take turns."""

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        scheduler: Scheduler,
        namespaces: Namespaces,
        budgets: Budgets,
        clock: Clock,
        ownership: Ownership,
        is_restoring: Callable[[], bool],
    ) -> None:
        self.rows = 0
        """Number of entries exported so far."""
        self.passes = 0
        """Number of passes over the store's keys so far."""
        self._node_id = node_id
        self._shard = shard
        self._scheduler = scheduler
        self._namespaces = namespaces
        self._clock = clock
        self._ownership = ownership
        self._is_restoring = is_restoring
        self._sections = Sections(namespaces, shard.colocation)
        self._turn = asyncio.Lock()
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._pins = Pins(shard.store, clock, budgets, shard.quota_usage)
        self._budget = budgets.add_held("export indexes", INDEX_BYTES)
        self._indexes: dict[_Name, _Cached] = {}
        """The least recently used first."""
        self._spans: dict[int, _Spans] = {}
        """By section, for this term."""
        self._missing_holders: set[str] | None = None
        """`Configuration.missing_holders` of this term, once it was needed."""

    @property
    def index_bytes(self) -> int:
        return sum(cached.keys.size for cached in self._indexes.values())

    def term_began(self) -> None:
        """Drops the indexes, which lack the keys that this node has taken over."""
        self._spans.clear()
        self._missing_holders = None
        for name in list(self._indexes):
            self._drop(name)

    def first_cursor(self, prefix: str, partition: int = 0, partitions: int = 1) -> Cursor:
        """Returns a cursor with the partition's range for each section, since primaries can differ."""
        sections, current = self._sections, self._ownership.configuration
        used = sections.with_prefix(prefix)
        if Guarantee.STRICT not in current.placements:  # No such key has been accepted yet.
            used = [each for each in used if sections.guarantee(each) is not Guarantee.STRICT]
        start, end = (partition << 64) // partitions, (partition + 1 << 64) // partitions
        unread = deque((bound_at((each << 64) + start), bound_at((each << 64) + end)) for each in used)
        return Cursor(token_bytes(ID_BYTES), prefix, current.history, unread, sections=sections.digest())

    def next_node(self, cursor: Cursor) -> str:
        """Returns the node that must fill the next page: this one if the range has no primary."""
        if cursor.within is not None:
            return self._ownership.holders(cursor.within.key).primary or self._node_id
        if not (cursor.unread and self._has_sections_of(cursor)):
            return self._node_id
        section, position = divmod(point_of(cursor.unread[0][0]), 1 << 64)
        layout = self._ownership.layout(self._sections.placed_by(section))
        return _arc_at(layout, self._sections.common_prefix(section), position)[0].primary or self._node_id

    def _has_sections_of(self, cursor: Cursor) -> bool:
        is_within = not cursor.unread or cursor.unread[-1][1] <= bound_at(self._sections.count << 64)
        return is_within and cursor.sections == self._sections.digest()

    async def fill(self, cursor: Cursor, page: Page) -> None:
        """Adds entries to the page, and advances the cursor. After an error, both must be discarded.

        Raises EntriesLost if entries are lost, Overloaded if there are too many exports, and NotReady
        if a later attempt or another node may succeed.
        """
        cursor.account = self._shard.account()
        async with self._turns[cursor.account], self._turn:
            ownership, work, job = self._ownership, 0, "scan" if cursor.is_scan else "export"
            await self._scheduler.pause(job)
            term, is_counted = ownership.term, cursor.is_scan or bool(cursor.within and cursor.within.rank)
            if not ownership.is_serving() or self.next_node(cursor) != self._node_id:
                raise NotReady(f"{self._node_id} is not the primary of the export's next range; retry")
            if not self._has_sections_of(cursor):
                raise EntriesLost("the colocated namespaces have changed since the first page; start again")
            if cursor.history != ownership.configuration.history:
                self._miss(cursor, _lost())
            if self._is_restoring():
                error = NotReady(f"{self._node_id} is still restoring its snapshot; retry later")
                self._miss(cursor, error, self._node_id)
            for done in self._steps(cursor, page):
                work += done + _SPAN_WORK
                if work >= STEP_WORK:
                    work = 0
                    await self._scheduler.pause(job)
                    if ownership.term != term or not ownership.is_serving():
                        raise NotReady("the cluster changed while a page was exported; retry")
            if not is_counted:
                self.rows += page.rows

    def _steps(self, cursor: Cursor, page: Page) -> Iterator[int]:
        """Fills the page, and yields the number of keys, cells or elements handled since the last time."""
        if cursor.within is None:
            yield from self._range_steps(cursor, page)
            cursor.within = Within(page.large_key, 0, 0) if page.large_key else None
        if cursor.within is not None and not page.rows:
            key = cursor.within.key
            cursor.within = self._add_piece(cursor, cursor.within, page)
            if cursor.within is None:
                self._pins.drop(cursor.account, cursor.export_id, key)
            yield from page.write_contents(self._clock.wall_ms())

    def _add_piece(self, cursor: Cursor, within: Within, page: Page) -> Within | None:
        """Adds the next piece, or begins the key again if its version is gone. Returns what follows."""
        key, store, now = within.key, self._shard.store, self._clock.now_ms()
        holders = self._ownership.holders(key)
        if not (holders.primary and holders.in_sync):
            refusal = NotReady(f"a collection cannot be exported: {holders.refusal}")
            self._miss(cursor, _lost() if holders.primary else refusal)
            return None
        pinned = self._pins.get(cursor.account, cursor.export_id, key)
        stored = pinned if pinned and version_of(pinned) == within.version else store.peek(key, now)
        if stored is None:
            return None
        large = large_in(stored)
        start = within.rank if version_of(stored) == within.version else 0
        if large is None or not (start or page.takes(stored, now)):
            page.add({key.encode(): stored}, bound_at(0), bound_at(0), now)
            return None
        piece = page.add_piece(key, stored, large, start if start < large.rows.count else 0, now)
        if piece.is_last:
            return None
        self._pins.put(cursor.account, cursor.export_id, key, stored)
        return Within(key, version_of(stored), piece.stop)

    def _range_steps(self, cursor: Cursor, page: Page) -> Iterator[int]:
        for section in sorted({start[0] for start, _ in cursor.unread}):
            while not (spans := self._spans_of(section)).is_complete:
                spans.extend()
                yield STEP_WORK
        unread, deadline = cursor.unread, self._clock.now_ms() + PAGE_MS
        foreign: list[tuple[bytes, bytes]] = []
        index: KeyIndex | None = None
        while unread and not page.is_full and self._clock.now_ms() < deadline:
            start, end = unread[0]
            holders, span_end = self._span_at(point_of(start))
            reached = min(end, bound_at(span_end))
            if holders.primary and not holders.in_sync:
                self._miss(cursor, _lost())
            is_apart = self._may_lack_noeviction(start[0], cursor.prefix)
            if is_apart:
                self._miss(
                    cursor, NotReady("noeviction keys cannot be exported until their holders are back")
                )
            if not holders.primary:
                self._miss(cursor, NotReady(f"a range of keys cannot be exported: {holders.refusal}"))
            elif holders.primary != self._node_id:
                if len(foreign) + len(unread) >= MAX_RANGES and reached < end:
                    break
                foreign.append((foreign.pop()[0] if foreign and foreign[-1][1] == start else start, reached))
            else:
                if index is None or start >= index.end:
                    index = self._index_for(cursor)
                if not index.is_built:
                    yield from self._build_steps(index)
                    continue
                found, reached = index.entries_from(start, reached)
                if not holders.in_sync:
                    self._ownership.drop_stale([key.decode() for key in found])
                    found = {key: stored for key, stored in found.items() if self._shard.holds(key.decode())}
                if is_apart:
                    found = {key: stored for key, stored in found.items() if self._is_current(key.decode())}
                if found:
                    reached = page.add(found, start, reached, self._clock.now_ms())
                    yield len(found)
                    yield from page.write_contents(self._clock.wall_ms())
            unread.popleft()
            if reached < end:
                unread.appendleft((reached, end))
            yield 0
        if not unread:
            self._drop(_name_of(cursor))
        unread.extendleft(reversed(foreign))

    def _may_lack_noeviction(self, section: int, prefix: str) -> bool:
        """Whether the section's primaries may lack `noeviction` entries that other nodes have."""
        if (state := self._ownership.configuration.noeviction) is None:
            return False
        is_apart = state.is_apart and not self._sections.common_prefix(section)
        return (is_apart or bool(state.ahead)) and self._sections.has_noeviction(section, prefix)

    def _is_current(self, key: str) -> bool:
        is_noeviction = self._namespaces.of(key).placed_by is Guarantee.NOEVICTION
        return not is_noeviction or self._ownership.has_missed_no_write(key)

    def _miss(self, cursor: Cursor, error: Exception, *nodes: str) -> None:
        """Records whose entries may be missing, or raises the error if the caller needs them all.

        By default, these are the holders that are away. If the cluster has forgotten them, it is this node.
        """
        if not cursor.allows_partial:
            raise error
        if self._missing_holders is None:
            self._missing_holders = self._ownership.configuration.missing_holders()
        missing = {*cursor.missing, *(nodes or self._missing_holders)}
        cursor.missing = tuple(sorted(missing)) or (self._node_id,)

    def _index_for(self, cursor: Cursor) -> KeyIndex:
        """Returns an index that covers the start of the first unread range."""
        name, start, now = _name_of(cursor), cursor.unread[0][0], self._clock.now_ms()
        index = self._drop(name)
        if index is None or not index.start <= start < index.end:
            self._make_room(cursor.account, cursor.is_scan)
            index = self._new_index(cursor.prefix, start, cursor.unread[-1][1])
            self.passes += 1
        expiry = asyncio.get_running_loop().call_later(EXPIRY_SECONDS, self._drop, name)
        self._indexes[name] = _Cached(index, now, expiry)
        self._budget.charge(UNRESTRICTED, index.size)
        return index

    def _new_index(self, prefix: str, start: bytes, end: bytes) -> KeyIndex:
        store, placement = self._shard.store, self._ownership.configuration.volatile
        parts = [store.parts[store.part_of(prefix)]] if ":" in prefix else list(store.parts.values())
        expected = sum(map(len, parts)) * max(len(placement.ring), placement.copies) // placement.copies
        return KeyIndex(prefix, start, end, Locators(parts), self._sections, self._own_span, expected)

    def _build_steps(self, index: KeyIndex) -> Iterator[int]:
        """Builds a little of the index, such as one segment's keys. Then fits all indexes into the budget."""
        index.build_step()
        while index.holds_keys:
            yield STEP_WORK
            index.build_step()
        room = max(MIN_INDEX_BYTES, self._budget.total + self._budget.room(UNRESTRICTED))
        while self.index_bytes > max(min(INDEX_BYTES, room), INDEX_BYTES_PER_ENTRY * len(self._shard.store)):
            names = self._of_largest_account()
            idle = [name for name in names if name.is_scan and self._is_idle(name)]
            largest = max(names, key=lambda name: self._indexes[name].keys.size)
            if idle or not self._indexes[largest].keys.shrink():
                self._drop(idle[0] if idle else largest)
        self._budget.resize(self.index_bytes)
        yield STEP_WORK

    def _of_largest_account(self) -> list[_Name]:
        sizes: Counter[str] = Counter()
        for name, cached in self._indexes.items():
            sizes[name.account] += cached.keys.size
        account = sizes.most_common(1)[0][0]
        return [name for name in self._indexes if name.account == account]

    def _make_room(self, account: str, is_scan: bool) -> None:
        """Drops an index if the account has MAX_EXPORTS of the kind. Raises Overloaded if none gives way.

        A scan's index gives way as soon as it is built. Before that, too many scans would never get a page.
        """
        rivals = [name for name in self._indexes if name.account == account and name.is_scan == is_scan]
        if len(rivals) < MAX_EXPORTS:
            return
        for name in rivals:
            if self._is_idle(name) or (is_scan and self._indexes[name].keys.is_built):
                self._drop(name)
                return
        kind = "scans" if is_scan else "exports"
        raise Overloaded(f"{self._node_id} serves {MAX_EXPORTS} {kind} already", retry_after_ms="500")

    def _is_idle(self, name: _Name) -> bool:
        return self._clock.now_ms() - self._indexes[name].used_at >= IDLE_MS

    def _drop(self, name: _Name) -> KeyIndex | None:
        cached = self._indexes.pop(name, None)
        if cached is None:
            return None
        cached.expiry.cancel()
        self._budget.charge(UNRESTRICTED, -cached.keys.size)
        return cached.keys

    def _span_at(self, point: int) -> tuple[Holders, int]:
        """Returns holders like those at a point, and the point at which their span ends."""
        section, position = divmod(point, 1 << 64)
        spans = self._spans_of(section)
        while not spans.is_complete:
            spans.extend()
        place = bisect_right(spans.ends, position)
        return spans.holders[place], (section << 64) + spans.ends[place]

    def _spans_of(self, section: int) -> _Spans:
        if section not in self._spans:
            layout = self._ownership.layout(self._sections.placed_by(section))
            self._spans[section] = _Spans(layout, self._node_id, self._sections.common_prefix(section))
        return self._spans[section]

    def _own_span(self, point: int) -> tuple[bool, int]:
        if self._sections.guarantee(point >> 64) not in self._namespaces.guarantees:
            return False, (point >> 64) + 1 << 64
        holders, end = self._span_at(point)
        return holders.primary == self._node_id, end


def _arc_at(layout: Layout, common_prefix: str, position: int) -> tuple[Holders, int]:
    return (layout.holders(common_prefix), 1 << 64) if common_prefix else layout.arc_at(position)


def _name_of(cursor: Cursor) -> _Name:
    return _Name(cursor.account, cursor.export_id, cursor.prefix, cursor.is_scan)


def _lost() -> EntriesLost:
    return EntriesLost(
        "the export is incomplete: all nodes that held some of the entries were lost; start it again once "
        "the cluster has settled, or allow partial results"
    )
