"""This node's permits of each origin, and the callers that wait for one. Times are in seconds.

With other members, it borrows them (permits.py). Alone, or while the lender is silent, it has a fixed share
of the limit, under the rule in cacheservice/origin.py.

Clients share this node's permits as nodes share the lender's: a free one is for the waiting client that holds
the fewest. A client is a number, from `Get.lease`.

Among equals, it is for the caller that has asked last, since that one still has time for a load. A caller
that holds a thread does not join a queue that is backed up, or the web server would have no thread left for
hits. A nested load shares the permit of an enclosing load of the same origin, since the two could otherwise
deadlock.

A queue is backed up when it has been long for half a second, unless that is due to another client with over
half of the permits.
"""

from collections.abc import Callable, Iterable
from itertools import takewhile
from math import ceil, inf
from typing import Final, NamedTuple

from cacheservice.node.loading.concurrency import Concurrency
from cacheservice.node.loading.messages import Demand, Loan, Report
from cacheservice.node.loading.permits import Borrower
from cacheservice.node.loading.waiting_nodes import WaitingNodes
from cacheservice.node.namespaces import NamespacePolicy, Namespaces
from cacheservice.origin import BACKED_UP_SECONDS, GONE_SECONDS, MAX_TRACKED, Origin, Permit, share_of
from cacheservice.ring import Ring, colocated_in

REPORTED_SECONDS: Final = 60
"""Time for which `status` reports a queue that is backed up, or loads that have piled up."""
WAKING_SECONDS: Final = 0.05
"""Time for which a permit is kept for a caller that has been woken. It may have left."""


def _nothing() -> None:
    pass


class OriginFigures(NamedTuple):
    """One origin on this node. `OriginLoads` in admin.proto describes the numbers."""

    name: str
    namespaces: tuple[str, ...]
    """Those with settings of their own; "" stands for all others."""
    max_concurrent_loads: int
    is_at_limit: bool
    is_piling_up: bool
    is_lender_silent: bool
    running: int
    usual: float
    highest: int
    suggested: float


class _Waiter:
    """The callers of one key that wait for a permit."""

    def __init__(self, client: int, since: float) -> None:
        self.client = client
        self.since = since


class NodeOrigin:
    """An origin as a primary sees it.

    A permit is named by the token of its lease, and outlasts the lease if the key is written.
    """

    def __init__(self, policy: NamespacePolicy, waiting_nodes: WaitingNodes) -> None:
        self.stated_limit = policy.max_concurrent_loads
        """For all nodes together; 0 for none."""
        self.rule = Origin(share_of(self.stated_limit, 1))
        self.namespaces: list[str] = []
        """Those with settings of their own; "" stands for all others."""
        self.concurrency = Concurrency()
        self.is_lender_silent = False
        """Whether the lender has not answered the last report."""
        self.on_change: Callable[[], None] = _nothing
        """Is called when `next_report` may have become earlier."""
        self._weights: dict[str, int] = {}
        self._fixed_share = self.rule.share
        self._borrower: Borrower | None = None
        self._is_full = False
        """Whether the lender has no permit, and will send the next that is due to this node."""
        self._asks_again_at = -inf
        self._asked: dict[int | str, int] = {}
        """The loads whose reads wait for the lender, by query or else by key; and how many reads do."""
        self._wish = False
        """Whether a permit was lacking for a caller that has not waited, such as one that would refresh."""
        self._waiting_nodes = waiting_nodes
        self._sleepers: dict[int, _Waiter] = {}
        """By its hash, each key whose callers wait for a permit, and when one has last asked."""
        self._woken: dict[int, _Waiter] = {}
        """Likewise the keys whose callers have been told of a permit, and when."""
        self._last_client = 0
        """The client that has got the latest permit."""
        self._queries: dict[int, bytes] = {}
        """By the id of a query for several keys, the name of its permit."""
        self._admitted: dict[int, None] = {}
        """The latest queries that have got a permit, here or elsewhere. Their other keys need none."""
        self._queued_query = 0
        self._queued_key = ""
        """The key under which that query is in the queue."""
        self._is_backed_up = False
        self._tokenless: dict[bytes, float] = {}
        self._backed_up_at = -inf
        self._piled_up_at = -inf
        self._inspected_at = -inf

    # Admitting

    def admits(self, query: int, client: int, now: float) -> bool:
        """Whether a key may be loaded. `query` is the id that the keys of one query share, or 0."""
        if self.has_admitted(query):
            return True
        if self.stated_limit == 0:
            return self.rule.admits(now)
        free = self._free(now)
        return free > len(self._woken) or (free > 0 and free > self._kept_from(client, now))

    def _free(self, now: float) -> int:
        """Returns the number of loads that may begin, under a stated limit."""
        free = self.spare(now)
        if (self._borrower is None or self.is_lender_silent) and self.rule.admits(now):
            return max(free, ceil(self.rule.share) - self.rule.running(now))
        return free

    def _kept_from(self, client: int, now: float) -> int:
        """Returns the number of free permits that are kept for woken clients with fewer than this one."""
        held = self._held()
        woken = [each for each in self._woken.values() if now < each.since + WAKING_SECONDS]
        return len([each for each in woken if held.get(each.client, 0) < held.get(client, 0)])

    def _held(self) -> dict[int, int]:
        """Returns the number of permits by client."""
        held: dict[int, int] = {}
        for permit in self.rule.permits.values():
            held[permit.client] = held.get(permit.client, 0) + 1
        return held

    def has_admitted(self, query: int) -> bool:
        return query in self._admitted

    def _admit(self, query: int) -> None:
        self._admitted[query] = None
        if len(self._admitted) > MAX_TRACKED:
            del self._admitted[next(iter(self._admitted))]

    def limit(self) -> float:
        """Returns the most permits that this node can have."""
        return (
            self.rule.share if self._borrower is None or self.is_lender_silent else float(self.stated_limit)
        )

    def spare(self, now: float) -> int:
        """Returns the number of borrowed permits that no load has."""
        return 0 if self._borrower is None else self._borrower.spare(self.rule.running(now))

    def has_spare_permit(self, now: float) -> bool:
        """Whether a verification may run. If only a block of permits is lacking, asks for one."""
        if self._borrower is not None and not (
            self.is_lender_silent or (self._borrower.is_block and self.spare(now))
        ):
            self._make_wish()
            return False
        return self.admits(0, 0, now) and 2 * self.rule.running(now) < self.limit()

    def enqueue(self, key: str, query: int, client: int, is_new: bool, now: float) -> bool:
        """Like `Origin.enqueue`. A query is one caller."""
        self._make_wish()
        if not query or query != self._queued_query or key == self._queued_key:
            self._queued_key = key
            self._queued_query, self._is_backed_up = query, self.rule.enqueue(key, is_new, now)
            if self._is_backed_up:
                self._backed_up_at = now
        return self._is_backed_up and not self._overtakes(client)

    def _overtakes(self, client: int) -> bool:
        """Whether another client holds over half of the permits, and the queue is short without its callers.

        If this node has no permit at the moment, its latest one counts.
        """
        held = self._held() or {self._last_client: 1}
        total = sum(held.values())
        for other, count in held.items():
            if other != client and 2 * count > total and self.rule.share >= 1:
                return (
                    len([each for each in self._sleepers.values() if each.client != other]) < self.rule.share
                )
        return False

    def begin(
        self, key: str, token: bytes, query: int, client: int, now: float, overdue_seconds: float
    ) -> Permit | None:
        """Gives an admitted load its permit. Returns None if its query has one."""
        if self.has_admitted(query):
            return None
        if query:
            self._admit(query)
        permit = self.rule.begin(token, key, now, overdue_seconds)
        permit.client = self._last_client = client
        if self._borrower is not None:
            self._borrower.take()
            if query:
                if len(self._queries) > 2 * len(self.rule.permits):
                    self._running_queries()
                self._queries[query] = token
            self._changed()
        self.concurrency.began(len(self.rule.permits), now)
        self._inspect(now)
        return permit

    def end(self, token: bytes, now: float, seconds: float, has_returned: bool, is_slow: bool) -> None:
        self.free(token, now)
        if has_returned or not is_slow:
            self.concurrency.ended(seconds)
        if has_returned and not is_slow:
            self._free_overtaken(now - seconds, now)

    def free(self, token: bytes, now: float) -> None:
        """Frees a load's permit, if it has one, for a waiting caller here or on another node."""
        if token in self.rule.permits:
            self.rule.free(token, now)
            if self._borrower is not None:
                running = self.rule.running(now)
                self._borrower.put_back(running, self._waiting())
                self._is_full = self._is_full and self._borrower.spare(running) > 0
            self._wake(now)
            self._changed()

    def expect_write(self, token: bytes, by: float) -> None:
        """Notes a load without a token. Often no write follows a Redis client's miss, and nobody says so.

        If a load that begins later than `by` is quick, the origin is not what keeps it, and it is given up.
        """
        if len(self._tokenless) > 2 * len(self.rule.permits):
            self._tokenless = {name: at for name, at in self._tokenless.items() if name in self.rule.permits}
        self._tokenless[token] = by

    def _free_overtaken(self, began: float, now: float) -> None:
        for token in list(takewhile(lambda name: self._tokenless[name] <= began, self._tokenless)):
            del self._tokenless[token]
            self.free(token, now)

    # Waiting

    def sleep(self, name: int, client: int, now: float) -> None:
        """Notes that callers of the key with this hash wait."""
        self.stop_sleeping(name)
        self._sleepers[name] = _Waiter(client, now)
        if len(self._sleepers) > MAX_TRACKED:
            del self._sleepers[next(iter(self._sleepers))]
        self._changed()

    def stop_sleeping(self, name: int) -> None:
        self._sleepers.pop(name, None)
        self._woken.pop(name, None)

    def _wake(self, now: float) -> None:
        """Wakes as many sleepers as there are permits for."""
        for name in list(
            takewhile(lambda each: self._sleepers[each].since + GONE_SECONDS <= now, self._sleepers)
        ):
            del self._sleepers[name]
        for name in list(
            takewhile(lambda each: self._woken[each].since + WAKING_SECONDS <= now, self._woken)
        ):
            del self._woken[name]
        free = self._free(now) if self._sleepers else 0
        while self._sleepers and len(self._woken) < free:
            name = self._next_sleeper()
            client = self._sleepers.pop(name).client
            if self._waiting_nodes.wake(name):
                self._woken[name] = _Waiter(client, now)

    def _next_sleeper(self) -> int:
        """Returns a key of a client with the fewest permits: the last to have asked, which has most time."""
        held = self._held()
        for each in self._woken.values():
            held[each.client] = held.get(each.client, 0) + 1
        chosen, fewest = 0, -1
        for name, each in self._sleepers.items():
            count = held.get(each.client, 0)
            if fewest < 0 or count <= fewest:
                chosen, fewest = name, count
        return chosen

    # Borrowing

    def may_borrow(self, now: float) -> bool:
        """Whether a read that lacks a permit should wait for the lender's answer."""
        is_full = self._is_full and now < self._asks_again_at
        return self._borrower is not None and not (self.is_lender_silent or is_full)

    def ask(self, loads: Iterable[int | str], reads: int) -> None:
        """Notes reads that wait for the permits of these queries or keys; with -1, one that has stopped."""
        for name in loads:
            if count := self._asked.pop(name, 0) + reads:
                self._asked[name] = count
        self.on_change()

    def next_report(self, now: float) -> float:
        """Returns when to report to the lender, or to call this again; inf if only a change matters.

        Also wakes the callers whose turn has come because a permit has lapsed.
        """
        self._wake(now)
        borrower, demand = self._borrower, self._demand(now)
        due = self.rule.next_end if self._watches_ends() else inf
        if self._woken:
            due = min(due, next(iter(self._woken.values())).since + WAKING_SECONDS)
        if borrower is None:
            return due
        if self.is_lender_silent:
            return min(due, self._asks_again_at)
        if borrower.has_news(demand):
            return now
        return min(due, self._asks_again_at) if demand.waiting > self.spare(now) else due

    def report(self, now: float) -> Report:
        assert self._borrower is not None
        self._wake(now)
        report = self._borrower.report(self._demand(now))
        self._wish = False
        return report

    def answered(self, loan: Loan | None, now: float, asks_again_at: float) -> None:
        """Takes a loan, or None from a silent lender. What is still wanted is asked for again then."""
        assert self._borrower is not None
        self._set_silent(loan is None)
        self._asks_again_at = asks_again_at
        if loan is not None and self._borrower.accept(loan, self.rule.running(now)):
            self._is_full = loan.is_full
            for query in loan.counted_elsewhere:
                self.rule.shorten(self._queries.pop(query, b""), now)
                self._admit(query)
        self._wake(now)
        self.on_change()

    def term_began(self, *, borrows: bool, is_unbroken: bool) -> None:
        """After a break, the lender has given this node's permits to others."""
        if not borrows:
            self._borrower = None
        elif self._borrower is None or not is_unbroken:
            self._borrower = Borrower()
        else:
            self._borrower.term_began()
        self._is_full, self._asks_again_at = False, -inf
        self._set_silent(False)
        self.on_change()

    def set_weights(self, weights: dict[str, int], node_id: str) -> None:
        self._weights = weights
        self._fixed_share = self.fixed_share_of(node_id)
        self._set_silent(self.is_lender_silent)

    def fixed_share_of(self, node_id: str) -> float:
        """Returns a node's fixed share: one permit and the others by weight, so that all add up to the limit.

        A node without a weight has loads only in place of one that has.
        """
        weights, limit = self._weights, self.stated_limit
        spare, total = limit - len(weights), sum(weights.values())
        if spare < 0 or node_id not in weights:
            return share_of(limit, max(1, len(weights)))
        before = sum([weight for name, weight in weights.items() if name < node_id])
        return float(1 + spare * (before + weights[node_id]) // total - spare * before // total)

    def set_aside_for(self, node_id: str) -> float:
        """Returns the permits that a lender leaves to a silent member."""
        return self.fixed_share_of(node_id) if node_id in self._weights else 0.0

    def _set_silent(self, is_silent: bool) -> None:
        # A borrowed permit need not rest. The share then only says when the queue is long.
        self.is_lender_silent, share = is_silent, self._fixed_share
        self.rule.share = share if is_silent or self._borrower is None else max(1.0, share)

    def _demand(self, now: float) -> Demand:
        running = self.rule.running(now)
        waiting = sorted(
            [each for each in self._asked if isinstance(each, int) and each not in self._admitted]
        )
        return Demand(running, self._waiting(), self._running_queries(), tuple(waiting), len(self._woken))

    def _waiting(self) -> int:
        asked = len([each for each in self._asked if each not in self._admitted])
        return max(asked + len(self._sleepers) + len(self._woken), int(self._wish))

    def _make_wish(self) -> None:
        if self._borrower is not None:
            self._wish = True
            self.on_change()

    def _watches_ends(self) -> bool:
        """Whether a permit that becomes free is to be passed on."""
        return len(self._sleepers) > 0 or (self._borrower is not None and not self._borrower.is_block)

    def _changed(self) -> None:
        if self.is_lender_silent or self._woken or self._watches_ends():
            self.on_change()

    def _running_queries(self) -> tuple[int, ...]:
        self._queries = {query: name for query, name in self._queries.items() if name in self.rule.permits}
        return tuple(self._queries)

    # For operators

    def figures(self, name: str, now: float) -> OriginFigures:
        return OriginFigures(
            name,
            tuple(self.namespaces),
            self.stated_limit,
            is_at_limit=self.is_at_limit(now),
            is_piling_up=self.is_piling_up(now),
            is_lender_silent=self.is_lender_silent,
            running=self.rule.running(now),
            usual=self.concurrency.usual(now),
            highest=self.concurrency.highest(),
            suggested=self.concurrency.suggested(now),
        )

    def is_at_limit(self, now: float) -> bool:
        """Whether the queue for the stated limit has been backed up lately."""
        return self.stated_limit > 0 and now < self._backed_up_at + REPORTED_SECONDS

    def is_piling_up(self, now: float) -> bool:
        """Whether there is no stated limit, and lately far more slow loads have run at a time than usual."""
        self._inspect(now)
        return now < self._piled_up_at + REPORTED_SECONDS

    def _inspect(self, now: float) -> None:
        if self.stated_limit or now < self._inspected_at + BACKED_UP_SECONDS or not self.rule.running(now):
            return
        self._inspected_at = now
        permits = self.rule.permits.values()
        slow = [each for each in permits if each.began + BACKED_UP_SECONDS <= now]
        if self.concurrency.is_unusual(len(slow)):
            self._piled_up_at = now


class Origins:
    """The origins that the settings name. That of the top level is called ""."""

    def __init__(self, namespaces: Namespaces, waiting_nodes: WaitingNodes) -> None:
        self.by_name: dict[str, NodeOrigin] = {}
        self._namespaces = namespaces
        for namespace, policy in [("", namespaces.default), *namespaces.by_name.items()]:
            origin = self.by_name.setdefault(policy.origin, NodeOrigin(policy, waiting_nodes))
            origin.namespaces.append(namespace)
        self.limited = {name: origin for name, origin in self.by_name.items() if origin.stated_limit}
        self.on_term: Callable[[], None] = _nothing
        """Is called after `term_began`."""

    def of(self, key: str) -> NodeOrigin:
        return self.by_name[self._namespaces.of(key).origin]

    def ring_changed(self, ring: Ring, node_id: str, active: Iterable[str] = ()) -> None:
        """Gives the primaries of each origin their fixed shares. `active` nodes may have left the ring."""
        if ring.members:
            for origin in self.limited.values():
                origin.set_weights(_weights(origin.namespaces, ring, active), node_id)

    def term_began(self, *, borrows: bool, is_unbroken: bool) -> None:
        for origin in self.limited.values():
            origin.term_began(borrows=borrows, is_unbroken=is_unbroken)
        self.on_term()


def _weights(namespaces: list[str], ring: Ring, active: Iterable[str]) -> dict[str, int]:
    """Returns the primaries of these namespaces' keys, with their weights."""
    prefixes = [f"{name}:" for name in namespaces]
    if all(colocated_in(each, ring.colocated) for each in prefixes):
        return {ring.owners(each, 1)[0]: 1 for each in prefixes}
    return dict.fromkeys(active, 1) | {member.node_id: member.weight for member in ring.members}
