"""Copies every write to all replicas of the current term before it is acknowledged.

A replica that is late is never skipped. It is reported to `Agreement`, and the write waits until the replica
responds or a new term excludes it. So a primary that was itself excluded cannot acknowledge anything.

Within a term, no later write of a key overtakes one whose result is recorded, such as an increment or a pop,
so that a new primary can answer its retries; see ordering/record_order.py.
"""

import asyncio
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, Final

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError, NotOnDisk, NotReady, TooFewReplicas, format_key
from cacheservice.node.agreement.agreement import Agreement
from cacheservice.node.changes import ABSENCE, CHECK, NO_BASE, NOT_APPLIED, Change, GroupMark, bytes_in
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.cluster.peers import LATE_PERCENT, attempt_ms, failure_wait_ms, timeout_for_size_ms
from cacheservice.node.cluster.transport import Transport
from cacheservice.node.memory.budgets import Budgets
from cacheservice.node.namespaces import Namespaces
from cacheservice.node.ordering.in_flight import InFlight, ValueDelivery
from cacheservice.node.ordering.record_order import RecordOrder, versions_in
from cacheservice.node.rebalancing.large_copies import LargeCopies
from cacheservice.node.rebalancing.missed_keys import MissedKeys
from cacheservice.node.rebalancing.pacer import Pacer
from cacheservice.node.rebalancing.pending_hints import PendingHints
from cacheservice.node.rebalancing.refusals import Refusals
from cacheservice.node.rebalancing.survivors import Survivors
from cacheservice.node.replication.forked_writes import ForkedWrites
from cacheservice.node.replication.schedule import Schedule
from cacheservice.node.replication.takeover import Acks, Takeover
from cacheservice.node.replication.window import Window
from cacheservice.node.returning.given_up_writes import GivenUpWrites
from cacheservice.node.shard import merging
from cacheservice.node.shard.disk.disk import NOT_DURABLE
from cacheservice.node.shard.shard import Shard
from cacheservice.node.shard.unconfirmed import Group
from cacheservice.telemetry.latency import CALL_WAITS, REPLICAS
from cacheservice.util.eager_future import EagerFuture
from cacheservice.util.scheduler import Scheduler

TIMEOUTS_PER_REQUEST: Final = 4
"""Number of replication timeouts after which a request counts as lost, even if its node responds to pings."""
MIN_CHECK_MS: Final = 10
"""Minimum time between two searches for late writes."""
CHANGES_PER_MS: Final = 10
"""Rate at which a healthy replica works off a queue of small changes, even on half a core."""
MIN_AWAITED_BYTES: Final = 16 << 10
"""Size from which an entry that a replica lacks is sent by one write, while the key's other writes wait."""


class _Groups:
    """The groups that a write carries, each with its rows, and the rounds of messages that remain."""

    def __init__(self, rows: dict[Group, list[int]], rounds: list[dict[str, list[int]]]) -> None:
        self.rows = rows
        self.rounds = rounds


class _Write:
    """Changes that wait for their replicas."""

    def __init__(self, changes: Sequence[Change], began: int, late_at: int, deadline: int) -> None:
        self.changes = changes
        self.original = changes
        """The changes as they were made. `changes` may have later states, and the other keys of groups."""
        self.groups: _Groups | None = None
        self.must_restart = False
        """Whether a replica needs the present state of a key that may only travel with its group."""
        self.baseless: dict[tuple[str, str], None] = {}
        """The (replica, key) pairs that lack the base of a large collection. The write waits for them."""
        self.takeover: Takeover | None = None
        self.is_taken_over = False
        self.delivery: ValueDelivery | None = None
        """None while the write sends no requests."""
        self.may_overtake = True
        """False once all earlier values of the keys have arrived; see ordering/in_flight.py."""
        self.size = bytes_in(changes)
        self.charge = 0
        """The bytes that it holds of the `Window`."""
        self.began = began
        self.due_at = began
        """When the responses to the latest requests become late, given the work that was ahead of them."""
        self.is_listed = False
        """Whether the write began while this side listed its writes; see forked_writes.py."""
        self.late_at = late_at
        self.deadline = deadline
        self.acks: Acks = [1] * len(changes)
        self.requests: dict[str, EagerFuture[list[int]]] = {}
        """The request to each replica that has not confirmed the changes in this term."""
        self.waits = CALL_WAITS.get()
        self.done: EagerFuture[Acks] = EagerFuture()


class Replicator:
    """Sends a primary's changes to its replicas, in one request per replica.

    A change with a `delta` is sent in that form first, and as a whole to replicas that cannot use it.
    A key with an unconfirmed transaction is only sent with its whole group; see unconfirmed.py.
    """

    def __init__(
        self,
        node_id: str,
        shard: Shard,
        namespaces: Namespaces,
        budgets: Budgets,
        max_response_bytes: int,
        scheduler: Scheduler,
        clock: Clock,
        transport: Transport,
        ownership: Ownership,
        agreement: Agreement,
        timeout_ms: int,
        pacer: Pacer,
        window: Window,
    ) -> None:
        """A replica counts as late after `timeout_ms`, or after half of the write's own timeout."""
        self.failures = 0
        """Number of changes that a replica has missed or refused."""
        self.hints = PendingHints(node_id, scheduler, budgets, ownership)
        """Keys on which the owners may disagree: one was excluded, or a write was not acknowledged."""
        self.missed = MissedKeys(node_id, scheduler, budgets, shard.completions, ownership)
        self.forked = ForkedWrites(shard, namespaces, budgets, clock, ownership)
        self.given_up = GivenUpWrites(node_id, shard, budgets, clock, ownership)
        self.survivors = Survivors(node_id, shard, namespaces, budgets, ownership)
        self.in_flight = InFlight()
        self.window = window
        self.refusals = Refusals(
            namespaces, shard.store, shard.growth, budgets, ownership, agreement, self.hints
        )
        self.copies = LargeCopies(
            shard,
            namespaces,
            max_response_bytes,
            transport,
            ownership,
            pacer,
            self.refusals,
            self.hints.add,
            self.replicate,
        )
        self._lacking: dict[Any, Any] = self.copies.lacking
        self._bytes_in_flight = 0
        self._changes_in_flight = 0
        self._answered_at: dict[str, int] = {}
        """By replica, the time of its last response in this term."""
        self._term_began_at = 0
        self._shard = shard
        self.max_response_bytes = max_response_bytes
        self._clock = clock
        self._transport = transport
        self._ownership = ownership
        self._agreement = agreement
        self._timeout_ms = timeout_ms
        self._min_wait_ms = failure_wait_ms(timeout_ms)
        self._writes: dict[_Write, None] = {}
        self._resent: dict[tuple[str, str], EagerFuture[list[int]]] = {}
        """By replica and key: the request that carries a large entry, because a delta had no base."""
        self._orders: dict[str, RecordOrder] = {}
        """By replica, for this term."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = 0

    @property
    def writes_in_flight(self) -> int:
        return len(self._writes)

    def hint_recipients(self) -> set[str]:
        """Returns the nodes that may lack a state which this one has yet to send, or to have confirmed."""
        hint_recipients = self.copies.hint_recipients().union(
            self.missed.hint_recipients(), *self.hints.by_recipients
        )
        # Only the report with a promise decides, and by then most writes have finished.
        for write in () if self._ownership.is_serving() else self._writes:
            for change in write.changes:
                hint_recipients |= self.hints.concerned(change.key)
        return hint_recipients

    def replicate(
        self, changes: Sequence[Change], timeout_ms: int, takeover: Takeover | None = None, charge: int = 0
    ) -> EagerFuture[Acks]:
        """Replicates changes that this node has just made as the primary. Completes within `timeout_ms`.

        Until then, it holds `charge` bytes of the window, and those of other keys that have to travel along.
        """
        now = self._clock.now_ms()
        late_ms = max(self._min_wait_ms, attempt_ms(timeout_ms, self._timeout_ms))
        write = _Write(changes, now, now + late_ms, now + timeout_ms * 9 // 10)
        write.is_listed = self.forked.is_listing
        write.takeover = takeover
        self._writes[write] = None
        if charge:
            write.charge = charge
            write.size = max(write.size, charge)  # Results travel too, in completion records.
            self.window.charge(charge)
        self._bytes_in_flight += write.size
        self._changes_in_flight += len(changes)
        if write.waits is not None:
            write.waits.begin(REPLICAS)
        self._start(write)
        self._check_at(min(write.late_at, write.deadline), now)
        return write.done

    def requests_to(self, node_ids: Collection[str]) -> list[asyncio.Future[list[int]]]:
        """Returns the requests to these nodes that are in flight."""
        requests = [item for write in self._writes for item in write.requests.items()]
        return [request.future for node_id, request in requests if node_id in node_ids and not request.done()]

    def term_began(self, is_unbroken: bool) -> None:
        """Sends the waiting writes to their new replicas, or fails them if another node has taken over."""
        self.survivors.adopt(self._ownership.configuration)
        self._shard.unconfirmed.term_began(self._primary_to_follow)
        for key in self._shard.unconfirmed.by_key:
            self.hints.add(key)
        self.in_flight.term_began(self._ownership.term)
        self._resent.clear()
        self._orders.clear()
        self._answered_at.clear()
        self._term_began_at = self._clock.now_ms()
        for write in list(self._writes):
            write.may_overtake = False
            self._restart(write, is_unbroken)

    def _primary_to_follow(self, key: str) -> str | None:
        """Returns the key's primary, empty if it has none; None if this node cannot succeed it."""
        ownership = self._ownership
        primary = ownership.holders(key).primary
        is_in_line = not primary or ownership.is_primary(key) or ownership.has_missed_no_write(key)
        return primary if is_in_line else None

    def _restart(self, write: _Write, is_unbroken: bool) -> None:
        """Sends a waiting write again, as its keys' present states. Keys that were taken over fail."""
        self._end_delivery(write)
        changes = list(write.original)
        for row, change in enumerate(changes):
            # Only the operation tells whether a write must be listed as an edit, so it is executed again.
            is_unlisted = not write.is_listed and self.forked.lists(change.key)
            if is_unbroken and self._ownership.is_primary(change.key) and not is_unlisted:
                # The key may have been written again since, and that state includes this write.
                changes[row] = merging.confirmation(self._shard, change.key)
                changes[row].carry(change.outbox_record)
                if change.replaces:
                    changes[row].mark_replacing()
                if isinstance(write.acks[row], int):
                    write.acks[row] = 1
            else:
                write.is_taken_over = True
                self._fail(write, row, NotReady("another node has taken over the key"))
        write.changes, write.acks = changes, write.acks[: len(changes)]
        write.groups, write.must_restart, write.baseless = None, False, {}
        self._start(write)

    def _start(self, write: _Write) -> None:
        """Sends a write's changes to their replicas, and adds a hint for each key with an excluded owner."""
        if write.is_listed or self._ownership.is_minority:
            self.forked.sending(write.original, write.began)
        if self.given_up.is_listing:
            self.given_up.add(write.original)
        if self.survivors.is_listing:
            self.survivors.add(write.original)
        delivery = write.delivery = ValueDelivery()
        by_node: dict[str, list[int]] = {}
        grouped: dict[str, list[int]] = {}
        unconfirmed = self._shard.unconfirmed.by_key
        for row, change in enumerate(write.changes):
            if isinstance(write.acks[row], int):
                holders = self._ownership.holders(change.key)
                if unconfirmed and change.key in unconfirmed:
                    grouped.setdefault(change.key, []).append(row)
                else:
                    for node_id in holders.replicas:
                        by_node.setdefault(node_id, []).append(row)
                self.missed.written(change.key, holders)
                if holders.excluded:
                    self.failures += 1
                    self.hints.add_for(holders.excluded, change.key)
        if grouped:
            self._start_groups(write, delivery, self._complete_groups(write, grouped), by_node)
        else:
            self._send_round(write, by_node)

    def _start_groups(
        self,
        write: _Write,
        delivery: ValueDelivery,
        groups: dict[Group, list[int]],
        others: dict[str, list[int]],
    ) -> None:
        schedule = Schedule(write.changes, others, self.max_response_bytes)
        for group, rows in groups.items():
            schedule.add_group(rows, self._ownership.holders(group.keys[0]))
        if schedule.is_reordered:
            self._restart(write, True)  # Sends only the present states.
            return
        write.groups, write.requests = _Groups(groups, schedule.rounds), {}
        for node_id, key in _keys_in(write, schedule.rounds):
            self.in_flight.plan(delivery, node_id, key)
        self._send_planned(write, delivery, schedule.rounds)

    def _send_planned(
        self, write: _Write, delivery: ValueDelivery, rounds: list[dict[str, list[int]]]
    ) -> None:
        """Sends the next round, as soon as none of its transactions can overtake an older value.

        Later writes of their keys belong to the same groups, and queue behind it. So there is no deadlock.
        """
        if write.delivery is not delivery:
            return  # A new term has begun, or the write has failed.
        by_node: dict[str, list[int]] = {}
        for node_id, planned in rounds[0].items():
            if rows := [row for row in planned if isinstance(write.acks[row], int)]:
                by_node[node_id] = rows
                if (ahead := self._ahead_of(delivery, node_id, _message(write, rows))) is not None:
                    ahead.on_progress.append(partial(self._send_planned, write, delivery, rounds))
                    return
        keys = _keys_in(write, [rounds.pop(0)])
        self._send_round(write, by_node)
        for node_id, key in keys:
            self.in_flight.unplan(delivery, node_id, key)

    def _ahead_of(self, delivery: ValueDelivery, node_id: str, changes: list[Change]) -> ValueDelivery | None:
        lane = self._transport.lane(node_id, changes)
        for change in changes:
            if self._shard.unconfirmed.is_pending(change):
                ahead = self.in_flight.ahead_of(delivery, node_id, lane, change.key)
                if ahead is not None:
                    return ahead
        return None

    def _complete_groups(self, write: _Write, rows_by_key: dict[str, list[int]]) -> dict[Group, list[int]]:
        """Adds the other keys of these keys' groups to the write. Returns the rows of each group."""
        unconfirmed, changes = self._shard.unconfirmed, list(write.changes)
        groups: dict[Group, list[int]] = {}
        for first in list(rows_by_key):
            if first not in rows_by_key:
                continue
            group = unconfirmed.group_of(first)
            mark, rows = GroupMark(max(group.versions), unconfirmed.oldest()), []
            for key in group.keys:
                own = rows_by_key.pop(key, [len(changes)])
                if own[0] == len(changes):
                    changes.append(merging.state_of(self._shard, key))
                    write.acks.append(1)
                for row in own:
                    # A replica may be unable to use a delta, so each key's last change goes as a whole.
                    change = changes[row]
                    changes[row] = (change if row == own[-1] else change.delta or change).marked(mark)
                rows += own
            groups[group] = sorted(rows)
        if len(changes) > len(write.changes):
            size = bytes_in(changes[len(write.changes) :])
            write.charge += size
            self.window.charge(size)
        write.changes = changes
        return groups

    def _send_round(self, write: _Write, by_node: dict[str, list[int]]) -> None:
        write.requests, write.due_at = {}, self._clock.now_ms() + self._late_ms()
        for node_id, rows in by_node.items():
            self._send(write, node_id, rows, _message(write, rows))
        if not by_node:
            self._end_round(write)

    def _end_round(self, write: _Write, *, is_eager: bool = False) -> None:
        """Continues a write whose requests are all answered: sends more, waits, starts again or finishes."""
        groups, delivery = write.groups, write.delivery
        assert delivery is not None
        if groups is not None and not write.baseless:
            self._resolve_groups(write, groups)
        if groups is not None and groups.rounds and not write.baseless:
            self._send_planned(write, delivery, groups.rounds)
        elif write.may_overtake and delivery.overtaken:
            overtaken = list(delivery.overtaken)
            self._end_delivery(write)
            self._confirm_after(write, overtaken)
        elif write.must_restart:
            self._restart_with_bases(write)
        else:
            self._finish(write, is_eager=is_eager)

    def _restart_with_bases(self, write: _Write) -> None:
        if not write.baseless:
            self._restart(write, True)
            return
        self._end_delivery(write)
        baseless = write.baseless
        for name in list(baseless):
            self.copies.catch_up(name[0], name[1], partial(self._has_base, write, baseless, name))

    def _has_base(self, write: _Write, baseless: dict[tuple[str, str], None], name: tuple[str, str]) -> None:
        del baseless[name]
        if not baseless and write.baseless is baseless and write in self._writes:
            self._restart(write, True)

    def _confirm_after(self, write: _Write, overtaken: list[ValueDelivery]) -> None:
        """Has the replicas confirm the keys again, once the overtaken values have arrived."""
        if not write.may_overtake or write not in self._writes:
            return  # A new term has begun, or the write has failed.
        while overtaken and not overtaken[-1].outstanding:
            overtaken.pop()
        if overtaken:
            overtaken[-1].on_progress.append(partial(self._confirm_after, write, overtaken))
        else:
            write.may_overtake = False
            self._restart(write, True)

    def _end_delivery(self, write: _Write) -> None:
        delivery, write.delivery = write.delivery, None
        if delivery is not None:
            if write.groups is not None:
                for node_id, key in _keys_in(write, write.groups.rounds):
                    self.in_flight.unplan(delivery, node_id, key)
            self.in_flight.close(delivery)

    def _resolve_groups(self, write: _Write, groups: _Groups) -> None:
        """Fails the groups of which a row has failed. After the last round, the others are confirmed."""
        for group, rows in list(groups.rows.items()):
            errors = [ack for ack in [write.acks[row] for row in rows] if not isinstance(ack, int)]
            if errors:
                for row in groups.rows.pop(group):
                    self._fail(write, row, errors[0])
            elif not groups.rounds:
                self._shard.unconfirmed.confirm(group)

    def _send(self, write: _Write, node_id: str, rows: list[int], changes: Sequence[Change]) -> None:
        term, delivery = self._ownership.term, write.delivery
        assert delivery is not None
        if self._lacking:
            changes = self._adapted(write, node_id, rows, changes)
        lane, order = self._transport.lane(node_id, changes), self._orders.get(node_id)
        if order is None or order.term != term:
            order = self._orders[node_id] = RecordOrder(self._transport, node_id, term)
        self.in_flight.add(delivery, node_id, lane, changes)
        timeout_ms = timeout_for_size_ms(TIMEOUTS_PER_REQUEST * self._timeout_ms, self._bytes_in_flight)
        request = write.requests[node_id] = order.send(changes, lane, timeout_ms)
        request.when_done(partial(self._on_response, write, delivery, node_id, term, rows, changes))

    def _adapted(
        self, write: _Write, node_id: str, rows: list[int], changes: Sequence[Change]
    ) -> list[Change]:
        """Returns the changes in a form for a replica that is still receiving a large collection."""
        # A replica that is sent an absence in place of the collection does not count as a copy.
        adapted: list[Change] = self.copies.adapt(node_id, changes)
        for position, row in enumerate(rows):
            count = write.acks[row]
            if adapted[position].kind == ABSENCE != changes[position].kind and isinstance(count, int):
                write.acks[row] = count - 1
        return adapted

    def _on_response(
        self,
        write: _Write,
        delivery: ValueDelivery,
        node_id: str,
        term: int,
        rows: list[int],
        changes: Sequence[Change],
        response: EagerFuture[list[int]],
    ) -> None:
        """Counts a replica's response. Sends it what it lacks, or ends the round if it was the last."""
        versions = versions_in(response)
        if len(versions) != len(rows):
            self._agreement.end_term(term, node_id)
            return
        self.in_flight.release(delivery)
        now = self._answered_at[node_id] = self._clock.now_ms()
        self._agreement.lateness.answered(node_id, now > write.due_at)
        if write.requests.get(node_id) is not response:
            return
        del write.requests[node_id]
        again = self._count_acks(write, node_id, rows, changes, versions)
        if again and any(write.changes[row].key in self._shard.unconfirmed.by_key for row in again):
            write.must_restart, again = True, []
        if again:
            self._send_states(write, node_id, again)
        elif not write.requests:
            self._end_round(write, is_eager=True)

    def _send_states(self, write: _Write, node_id: str, rows: list[int]) -> None:
        """Sends whole entries in place of deltas. If one is on its way, repeats the deltas after it."""
        keys = [write.changes[row].key for row in rows]
        for key in keys:
            if write.groups is None and (earlier := self._resent.get((node_id, key))) is not None:
                write.requests[node_id] = earlier
                earlier.future.add_done_callback(partial(self._repeat, write, node_id, rows, earlier))
                return
        states = self._states(keys)
        self._send(write, node_id, rows, states)
        request = write.requests.get(node_id)
        for state in states:
            if request is not None and state.size >= MIN_AWAITED_BYTES:
                self._resent[node_id, state.key] = request
                request.future.add_done_callback(partial(self._resent.pop, (node_id, state.key)))

    def _repeat(
        self, write: _Write, node_id: str, rows: list[int], earlier: EagerFuture[list[int]], _: object
    ) -> None:
        if write.requests.get(node_id) is earlier:
            self._send(write, node_id, rows, _message(write, rows))

    def _count_acks(
        self, write: _Write, node_id: str, rows: list[int], changes: Sequence[Change], versions: list[int]
    ) -> list[int]:
        """Counts each row as confirmed or refused, by the version that the replica holds now.

        Returns the rows whose deltas the replica could not use, and which it needs as whole entries.
        """
        again: list[int] = []
        for position, row in enumerate(rows):
            change, version, count = changes[position], versions[position], write.acks[row]
            if version >= change.version:
                if isinstance(count, int):
                    write.acks[row] = count + 1
            elif version == NOT_DURABLE:
                self._not_durable(write, row, node_id)
            elif version == NO_BASE and not self.copies.is_refused(node_id, change.key):
                write.baseless[node_id, change.key] = None
                write.must_restart = True
            elif version == NOT_APPLIED:
                continue  # The row that lacks its base decides for the group.
            elif change.patch is not None or change.kind == CHECK:
                again.append(row)
            elif self._ownership.is_strict(change.key):
                self._refused_strict(write, row, node_id)
            elif self.refusals.apply_to(change.key) or (change.group is not None and version > 0):
                # A transaction is refused as a whole, even with its keys that could be evicted.
                self._refused(write, row, node_id, has_older=version > 0)
            else:
                # The replica has dropped its older entry, as if it had evicted the new one.
                self.failures += 1
        return again

    def _late_ms(self) -> int:
        """Returns the time after which the response to a request that is sent now counts as late."""
        # A handoff keeps its receivers busy, and would never end if they were excluded for that.
        percent = LATE_PERCENT if self._ownership.is_stable else 100
        queued_ms = self._changes_in_flight // CHANGES_PER_MS
        return timeout_for_size_ms(self._timeout_ms * percent // 100 + queued_ms, self._bytes_in_flight)

    def _states(self, keys: list[str]) -> list[Change]:
        """Returns the keys' states for one message.

        A state that does not fit, or is large and repeated, is sent as a CHECK. If the replica lacks it, the
        next message carries it.
        """
        room = self.max_response_bytes - sum([len(key.encode()) for key in keys])
        states: list[Change] = []
        seen: set[str] = set()
        for key in keys:
            state = merging.confirmation(self._shard, key)
            check, state.delta = state.delta, None
            room -= 0 if key in seen else state.size
            states.append(check if check is not None and (key in seen or (room < 0 and states)) else state)
            if state.size >= MIN_AWAITED_BYTES:
                seen.add(key)
        return states

    def _not_durable(self, write: _Write, row: int, node_id: str) -> None:
        """Fails a change that is not on a replica's disk."""
        # If that replica is leaving, no hint is added, because it would keep the node from leaving.
        key = write.changes[row].key
        holders = self._ownership.holders(key)
        error = NotOnDisk(f"written, but not to the disk of {node_id}; check its disk, clock and size limits")
        is_leaving = node_id in holders.in_sync and node_id not in holders.targets
        if is_leaving and key not in self._shard.unconfirmed.by_key:
            write.acks[row] = error
            self.failures += 1
        else:
            self._fail(write, row, error)

    def _refused_strict(self, write: _Write, row: int, node_id: str) -> None:
        """Handles a change of a strict key for which a replica has no room: usually it fails.

        A read only needs the term confirmed, so it succeeds if the replica is not in sync. A hint then keeps
        the replica from counting as in sync.
        """
        key, is_needed = write.changes[row].key, False
        if row < len(write.original):
            delta = write.original[row].delta
            is_needed = delta is None or delta.kind != CHECK
        if not is_needed and node_id not in self._ownership.holders(key).in_sync:
            self.hints.add(key)
        else:
            self._fail(write, row, _no_room(node_id, key))

    def _refused(self, write: _Write, row: int, node_id: str, *, has_older: bool) -> None:
        """Handles a change of a noeviction key for which a replica has no room; see refusals.py."""
        key = write.changes[row].key
        self.refusals.record(node_id, key)
        if self.refusals.may_lack(node_id, key, has_older=has_older):
            self.failures += 1
        else:
            self._fail(write, row, _no_room(node_id, key))

    def _fail(self, write: _Write, row: int, error: CacheServiceError) -> None:
        write.acks[row] = error
        self.failures += 1
        key = write.changes[row].key
        is_refused = isinstance(error, TooFewReplicas) and not self._ownership.is_strict(key)
        (self.refusals.failed if is_refused else self.hints).add(key)

    def _finish(self, write: _Write, *, is_eager: bool = False) -> None:
        """`is_eager` means that the caller has nothing left to do; see `EagerFuture.deliver`."""
        del self._writes[write]
        self._end_delivery(write)
        self._bytes_in_flight -= write.size
        self._changes_in_flight -= len(write.original)
        if write.charge:
            self.window.release(write.charge)
        write.requests = {}
        if write.waits is not None:
            write.waits.end(REPLICAS)
        if write.groups is not None:
            del write.acks[len(write.original) :]
        if write.done.done():
            return
        if write.is_taken_over and write.takeover is not None:
            write.takeover.begin(write.acks, write.done.future)
        elif is_eager:
            write.done.deliver(write.acks)
        else:
            write.done.future.set_result(write.acks)

    def _check_at(self, due: int, now: int) -> None:
        """Schedules `_check`. One timer serves all writes, because a timer for each would cost more."""
        if self._timer is None or due < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = due
            self._timer = asyncio.get_running_loop().call_later((due - now) / 1_000, self._check)

    def _check(self) -> None:
        """Reports the replicas that are late, and fails the writes whose time has run out."""
        now, self._timer = self._clock.now_ms(), None
        for write in list(self._writes):
            due = write.late_at if write.late_at > now else self._report_late(write, now)
            if write.deadline <= now:
                late = ", ".join(write.requests) or "a replica"
                error = NotReady(f"{late} did not confirm the operation in time")
                for row in range(len(write.changes)):
                    self._fail(write, row, error)
                self._finish(write)
            else:
                self._check_at(max(now + MIN_CHECK_MS, min(due, write.deadline)), now)

    def _report_late(self, write: _Write, now: int) -> int:
        """Reports the replicas that a write still waits for, and returns when to check it again.

        A suspect gets little time for a ping, which a busy node may miss. So it must have been silent since
        its last response or vote. Otherwise it is only late, unless it is working off a queue in time.
        """
        due = now + self._timeout_ms
        for node_id in write.requests:
            heard_at = self._answered_at.get(node_id, self._term_began_at)
            silent_at = write.late_at + max(0, heard_at - write.began)
            if silent_at <= now:
                self._agreement.suspect(node_id)
            else:
                due = min(due, silent_at)
                if write.due_at < now or node_id not in self._answered_at:
                    self._agreement.lateness.missed(node_id)
        return due


def _no_room(node_id: str, key: str) -> TooFewReplicas:
    return TooFewReplicas(f"{node_id} has no room for {format_key(key)}: delete entries, or raise max_memory")


def _message(write: _Write, rows: list[int]) -> list[Change]:
    return [write.changes[row].delta or write.changes[row] for row in rows]


def _keys_in(write: _Write, rounds: list[dict[str, list[int]]]) -> list[tuple[str, str]]:
    """Returns the receiving node and the key of each row."""
    messages = [message for by_node in rounds for message in by_node.items()]
    return [(node_id, write.changes[row].key) for node_id, rows in messages for row in rows]
