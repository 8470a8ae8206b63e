"""Waits for values that other callers are loading, on whichever node a waiting caller is connected to."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import copy_context

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, Overloaded
from cacheservice.keys import namespace_of
from cacheservice.limits import THREAD_QUEUED_SECONDS
from cacheservice.node.batches.response_size import fit_results
from cacheservice.node.deferred import MaybeDeferred
from cacheservice.node.loading.interfaces import LoadingCalls
from cacheservice.node.loading.leases import Leases
from cacheservice.node.loading.origins import NodeOrigin
from cacheservice.node.loading.waiting_nodes import key_hash
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.operations import (
    BLANK_TICKET,
    CLIENT_SHIFT,
    JOINS_QUERY,
    NEEDS_NO_PERMIT,
    QUERY_SHIFT,
    AwaitedLoad,
    Get,
    GetOutcome,
    GetResult,
    Operation,
    Result,
)
from cacheservice.node.tasks import Tasks, resolve
from cacheservice.node.unreachable import PeerUnreachable
from cacheservice.telemetry.latency import LOAD, WaitingFor

WAITER_BYTES = 8 * 1024
"""Approximate size of a wait, with its task and key."""
MAX_WAITER_BYTES = 128 << 20
WAITERS_PER_SLEEP = 1_000
"""For every so many waiters, each checks LONGEST_SLEEP_MS later whether its caller has left."""
FIRST_POLL_MS = 5
MAX_POLL_MS = 250
BACKOFF_FACTOR = 1.5
GOLDEN_RATIO = 0.618034
"""Spreads the first polls evenly: multiples of the golden ratio modulo 1 never cluster."""
LONGEST_SLEEP_MS = 1_000
"""Maximum time between two reads if this node knows the lease: the key may have moved since."""
MARGIN_MS = 50
"""Time that is reserved for sending the response, but at most a tenth of the caller's."""

_Name = tuple[str, int, int, bool]
_FOUND = (GetOutcome.HIT, GetOutcome.ABSENT)
_WITHOUT_LEASE = (AwaitedLoad.NOT_CACHEABLE, AwaitedLoad.FAILED)


class _Poll:
    """The polling of one key, shared by all callers on this node that have the same ticket."""

    __slots__ = ("account", "followers", "has_leader", "latest", "reads")

    def __init__(self, account: str) -> None:
        self.account = account
        self.has_leader = False
        """Whether one of the callers is sending the reads."""
        self.followers: dict[asyncio.Future[Result | None], None] = {}
        """The others, the oldest first. Each gets the final result, or None if it is to lead."""
        self.latest: Result | None = None
        self.reads = 0
        """Number of reads that have begun."""


class LeaseWaits:
    """Lets callers wait while another caller loads a key. Waiters on one node share their reads.

    The owner is polled instead of holding a request open, so a wait survives the owner's death and does not
    block other requests between the nodes. Each poll asks the owner for a notice, which ends the next pause.
    """

    def __init__(
        self,
        node_id: str,
        leases: Leases,
        clock: Clock,
        budgets: Budgets,
        transport: LoadingCalls,
        execute: Callable[[list[Get], int], Awaitable[list[Result]]],
        max_awaited_keys: int,
        max_response_bytes: int,
    ) -> None:
        self.waiting = 0
        self._execute = execute
        self._transport = transport
        self._node_id = node_id
        self._leases = leases
        self._budgets = budgets
        self._max_response_bytes = max_response_bytes
        self._clock = clock
        self._budget = budgets.add_held("lease waiters", MAX_WAITER_BYTES)
        self._poll_budget = budgets.add("awaited keys", max_awaited_keys * WAITER_BYTES)
        """Each poll keeps sending reads, so there is room for far fewer of them than of waiters."""
        self._polls: dict[_Name, _Poll] = {}
        self._polls_started = 0
        self._pauses: dict[int, list[asyncio.Event]] = {}
        """By the hash of a key, what ends the pauses of its polls."""
        self._notices: dict[str, set[int]] = {}
        """By node, the notices that have yet to be sent. A node is listed while its task runs."""
        self._tasks = Tasks()
        self._context = copy_context()
        """For those tasks, which are no part of the call that begins them."""
        leases.waiting_nodes.notify = self._notify

    async def wait_for_loads(
        self, reads: Sequence[Operation], pending: MaybeDeferred[list[Result]], wait_ms: int, timeout_ms: int
    ) -> list[Result]:
        """Returns the results of the reads, after calling `wait` for each miss that did not get its lease.

        Of a query's keys that are queued, only the first of each origin waits, and the others follow.
        """

        async def wait(row: int, read: Get, result: GetResult) -> None:
            poll = _next_read(read, result)
            last = await self.wait(poll, wait_ms, deadline - self._clock.now_ms()) or result
            if isinstance(last, GetResult) and _goes_on(poll, last):
                result.load_failure = last.load_failure  # `last` may have the ticket of an earlier caller.
            else:
                results[row] = last

        deadline = self._clock.now_ms() + timeout_ms
        results = list(await resolve(pending))
        if not _awaited(reads, results):
            return results
        await self._complete_query(reads, results, deadline)
        if wait_ms:
            waits: dict[int | NodeOrigin, tuple[int, Get, GetResult]] = {}
            for row, read, result in _awaited(reads, results):
                follows = result.is_queued and read.lease >> QUERY_SHIFT > 0
                waits.setdefault(self._leases.origins.of(read.key) if follows else row, (row, read, result))
            await asyncio.gather(*[wait(row, read, result) for row, read, result in waits.values()])
            await self._complete_query(reads, results, deadline)
        return fit_results(reads, results, self._max_response_bytes)

    async def _complete_query(self, reads: Sequence[Operation], results: list[Result], deadline: int) -> None:
        """Gets the leases of keys that are queued although another primary has admitted their query."""
        origin_of = self._leases.origins.of
        leased = [
            read.key
            for read, result in zip(reads, results, strict=True)
            if isinstance(result, GetResult) and result.lease is not None and not result.lease.verify
        ]
        namespaces, origins = set(map(namespace_of, leased)), set(map(origin_of, leased))
        # Another namespace of the origin shares the query's permit, but has its own max_loads_per_second.
        joining = {
            row: _next_read(
                read, result, JOINS_QUERY if namespace_of(read.key) in namespaces else NEEDS_NO_PERMIT
            )
            for row, read, result in _awaited(reads, results)
            if result.is_queued and read.lease >> QUERY_SHIFT and origin_of(read.key) in origins
        }
        if joining:
            found = await self._execute(list(joining.values()), max(1, deadline - self._clock.now_ms()))
            for row, each in zip(joining, found, strict=True):
                results[row] = each

    async def wait(self, read: Get, wait_ms: int, timeout_ms: int) -> Result | None:
        """Repeats a read that wants the lease, until the value, the lease or a failure is returned.

        After `wait_ms`, or shortly before `timeout_ms` have passed, returns the last result, which says what
        the caller is waiting for. Returns None at once if the key's account has no room for a wait.
        """
        account = self._budgets.accounts.of(read.key)
        try:
            self._check_room(read, account)
        except Overloaded:
            return None
        with self._counted(account):
            now = self._clock.now_ms()
            deadline = now + min(wait_ms, _without_margin(timeout_ms))
            return await self._wait(read, deadline, now + timeout_ms)

    async def wait_to_end(
        self, read: Get, first: GetResult, call_deadline: int, has_left: Callable[[], bool]
    ) -> list[Result]:
        """Waits as a client library would, with the caller's ticket, and returns the read's last result.

        The caller may hold a thread, and so is kept out of a queue that is backed up. Raises Overloaded.
        """
        result: Result = first
        began, patience_ms = self._clock.now_ms(), 0.0
        deadline = began + _without_margin(call_deadline - began)
        account = self._budgets.accounts.of(read.key)
        self._check_room(_next_read(read, first, keeps_ticket=True), account)
        with self._counted(account):
            while isinstance(result, GetResult) and result.is_awaited and not has_left():
                now, failure = self._clock.now_ms(), result.load_failure
                if now >= deadline or (failure and failure.is_backed_up and now >= began + patience_ms):
                    break
                patience_ms = THREAD_QUEUED_SECONDS * 1_000
                poll = _next_read(read, result, keeps_ticket=True)
                sleeps = 1 if failure else 1 + self.waiting // WAITERS_PER_SLEEP
                until = min(deadline, now + sleeps * LONGEST_SLEEP_MS)
                result = await self._wait(poll, until, call_deadline) or result
        if isinstance(result, GetResult) and result.outcome in _FOUND and result.lease is None:
            return [GetResult(result.outcome, result.value, awaited_load=AwaitedLoad.VALUE)]
        return [result]

    def _check_room(self, poll: Get, account: str) -> None:
        self._budget.check(account, WAITER_BYTES)
        if _name_of(poll) not in self._polls:
            self._poll_budget.check(account, WAITER_BYTES)

    @contextmanager
    def _counted(self, account: str) -> Iterator[None]:
        self.waiting += 1
        try:
            with self._budget.taken(account, WAITER_BYTES), WaitingFor(LOAD):
                yield
        finally:
            self.waiting -= 1

    async def _wait(self, read: Get, deadline: int, call_deadline: int) -> Result | None:
        name = _name_of(read)
        try:
            return await self._lead_or_follow(name, read, deadline, call_deadline)
        finally:
            if (poll := self._polls.get(name)) is not None and not poll.has_leader:
                self._pass_lead(name, poll)

    async def _lead_or_follow(
        self, name: _Name, read: Get, deadline: int, call_deadline: int
    ) -> Result | None:
        latest, first = None, self._polls.get(name)
        # These may return a value that was removed before this caller came. A later poll has none such.
        earlier_reads = 0 if first is None else first.reads
        while (left_ms := deadline - self._clock.now_ms()) > 0:
            poll = self._polls.get(name)
            if poll is None:
                poll = self._polls[name] = _Poll(self._budgets.accounts.of(read.key))
                self._poll_budget.charge(poll.account, WAITER_BYTES)
            if not poll.has_leader:
                return await self._lead(name, read, deadline, call_deadline, poll)
            woken: asyncio.Future[Result | None] = asyncio.get_running_loop().create_future()
            poll.followers[woken] = None
            try:
                async with asyncio.timeout(left_ms / 1_000):
                    result = await woken
            except TimeoutError:
                return poll.latest
            finally:
                poll.followers.pop(woken, None)
            if isinstance(result, GetResult) and result.awaited_load in _WITHOUT_LEASE:
                # Each caller that will load counts towards the load limit.
                return await self._read(read, call_deadline)
            latest = poll.latest
            if isinstance(result, CacheServiceError):  # The shared read may have had less time.
                latest = await self._read(read, call_deadline)
                if not _goes_on(read, latest):
                    break
            elif result is not None and (poll is not first or poll.reads > earlier_reads):
                return result
        return latest

    async def _lead(self, name: _Name, read: Get, deadline: int, call_deadline: int, poll: _Poll) -> Result:
        poll.has_leader = True
        try:
            result = await self._until_loaded(read, deadline, call_deadline, poll)
        finally:
            poll.has_leader = False
        if not (_goes_on(read, result) or (isinstance(result, GetResult) and result.lease)):
            self._end(name, poll)
            for woken in poll.followers:
                if not woken.done():
                    woken.set_result(result)
        return result

    def _pass_lead(self, name: _Name, poll: _Poll) -> None:
        """Wakes only the newest follower. Waking all whenever one gives up would take quadratic time."""
        while poll.followers:
            woken, _ = poll.followers.popitem()
            if not woken.done():
                woken.set_result(None)
                return
        self._end(name, poll)

    def _end(self, name: _Name, poll: _Poll) -> None:
        del self._polls[name]
        self._poll_budget.charge(poll.account, -WAITER_BYTES)

    async def _until_loaded(self, read: Get, deadline: int, call_deadline: int, poll: _Poll) -> Result:
        # Jitter: under a load limit, only one of several simultaneous polls would get a lease.
        self._polls_started += 1
        pause_ms = FIRST_POLL_MS * BACKOFF_FACTOR ** (self._polls_started * GOLDEN_RATIO % 1)
        name, woken = key_hash(read.key), asyncio.Event()
        asking = Get(
            read.key, 0, False, read.lease, read.ticket, read.in_loader, read.lease_ms, self._node_id
        )
        self._pauses.setdefault(name, []).append(woken)
        try:
            while True:
                woken.clear()
                poll.reads += 1
                result = await self._read(asking, call_deadline)
                if not _goes_on(read, result):
                    return result
                poll.latest, left_ms = result, deadline - self._clock.now_ms()
                if left_ms <= 0:
                    return result
                known_ms = min(self._leases.next_change_ms(read.key), LONGEST_SLEEP_MS)
                with suppress(TimeoutError):
                    async with asyncio.timeout(
                        min(known_ms or _pause_after(result, pause_ms), left_ms) / 1_000
                    ):
                        await woken.wait()
                pause_ms = min(pause_ms * BACKOFF_FACTOR, MAX_POLL_MS)
        finally:
            self._pauses[name].remove(woken)
            if not self._pauses[name]:
                del self._pauses[name]

    async def _read(self, read: Get, call_deadline: int) -> Result:
        """A read may outlast the wait. Its error would otherwise fail a call that still has time."""
        return (await self._execute([read], max(MARGIN_MS, call_deadline - self._clock.now_ms())))[0]

    def wake(self, name: int) -> bool:
        """Ends the pauses of the polls for the key with this hash. Returns whether there are any."""
        for woken in self._pauses.get(name, ()):
            woken.set()
        return name in self._pauses

    def _notify(self, node_id: str, name: int) -> bool:
        if node_id == self._node_id:
            return self.wake(name)
        if node_id not in self._notices:
            self._notices[node_id] = set()
            self._tasks.keep(asyncio.create_task(self._send_notices(node_id), context=self._context.copy()))
        self._notices[node_id].add(name)
        return True

    async def _send_notices(self, node_id: str) -> None:
        """Gives up at the first failure: the node's next polls make up for it."""
        try:
            with suppress(PeerUnreachable):
                while names := self._notices[node_id]:
                    self._notices[node_id] = set()
                    await self._transport.notify_waiters(node_id, sorted(names), timeout_ms=MAX_POLL_MS)
        finally:
            del self._notices[node_id]


def _without_margin(timeout_ms: int) -> int:
    return timeout_ms - min(MARGIN_MS, timeout_ms // 10)


def _awaited(reads: Sequence[Operation], results: list[Result]) -> list[tuple[int, Get, GetResult]]:
    """Returns the misses that wanted a lease, and may wait for one, with their positions."""
    found = []
    for row, read in enumerate(reads):
        result = results[row]
        if isinstance(read, Get) and read.lease and isinstance(result, GetResult) and result.is_awaited:
            found.append((row, read, result))
    return found


def _next_read(read: Get, result: GetResult, flags: int = 0, *, keeps_ticket: bool = False) -> Get:
    ticket = result.ticket if keeps_ticket or read.ticket > BLANK_TICKET else BLANK_TICKET
    return Get(
        read.key, lease=read.lease | flags, ticket=ticket, in_loader=read.in_loader, lease_ms=read.lease_ms
    )


def _pause_after(result: Result | None, usual_ms: float) -> float:
    """Follows the primary's advice only if that is long. Otherwise all callers would ask at the same time."""
    failure = result.load_failure if isinstance(result, GetResult) else None
    return float(failure.retry_after_ms) if failure and failure.retry_after_ms > MAX_POLL_MS else usual_ms


def _name_of(read: Get) -> _Name:
    return read.key, read.ticket, read.lease % (1 << CLIENT_SHIFT), read.in_loader


def _goes_on(read: Get, result: Result | None) -> bool:
    """Whether the caller must keep waiting. A new ticket ends the wait, so that the client gets it."""
    return (
        isinstance(result, GetResult) and result.is_awaited and read.ticket in (BLANK_TICKET, result.ticket)
    )
