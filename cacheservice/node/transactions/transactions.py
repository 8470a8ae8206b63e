"""The seam between a primary and transactions: each one is executed at once, or postponed to its turn."""

from collections.abc import Awaitable, Callable
from functools import partial

from cacheservice.clock import Clock
from cacheservice.errors import CacheServiceError
from cacheservice.node.changes import Change
from cacheservice.node.cluster.ownership import Ownership
from cacheservice.node.observer import CommitObserver
from cacheservice.node.operations import Result, Run, Transaction
from cacheservice.node.replication.forked_writes import ForkedWrites, contested
from cacheservice.node.shard.shard import Shard
from cacheservice.node.transactions import execution
from cacheservice.node.transactions.keyspace import Keyspace, OnScriptError
from cacheservice.node.transactions.open_keyspace import BeforePage, DropStale
from cacheservice.node.transactions.queue import Outcome, TransactionQueue, postponed
from cacheservice.node.transactions.time_share import TimeShare


class Transactions:
    """Executes the transactions of one primary, within their share of its time."""

    def __init__(self, shard: Shard, clock: Clock, ownership: Ownership, forked: ForkedWrites) -> None:
        self._shard = shard
        self._clock = clock
        self._ownership = ownership
        self._drop_stale: DropStale = ownership.take_keys
        self._forked = forked
        self.on_script_error: OnScriptError | None = None
        self.before_page: BeforePage | None = None
        self.time_share = TimeShare()
        self.queued: dict[str, int] = {}
        """By key, the number of transactions that wait for its group. New ones must not overtake them."""
        self._queue = TransactionQueue(shard.unconfirmed, clock, self.time_share, self.queued)
        self._in_turn: Transaction | None = None

    def execute(
        self,
        operation: Transaction,
        refusal: CacheServiceError | None,
        room: int,
        observer: CommitObserver,
        max_keys: int,
    ) -> tuple[Result, list[Change]]:
        """Returns the result and the changes to commit. If it raises, nothing has changed.

        Raises Postponed if the transaction has to wait, and AnswerTooLarge if it needs more than `room`
        bytes, or a script more than `max_keys` keys. `refusal` is the present `Ownership.refusal`.
        """
        if refusal is not None and (operation.writes or self._ownership.has_too_few_members):
            raise refusal
        if operation.writes:
            self._shard.disk.check(operation.key)
        began = self._clock.now_ms()
        if operation is not self._in_turn:
            is_behind = bool(self.queued) and any(key in self.queued for key in operation.writes)
            if is_behind or self.time_share.wait_ms(operation.key, began) > 0:
                raise postponed()
        replaced: set[str] | None = None
        run: Run = operation.run
        if self._forked.is_listing and operation.writes:
            replaced = set()
            run = partial(self._run_listed, operation, replaced)
        placeholder = ""
        if operation.undeclared_keys is None:
            max_keys = len(operation.keys)
        else:
            run, placeholder = (
                partial(_run_open, run, operation, observer),
                operation.undeclared_keys.placeholder,
            )
        observer.begin_transaction(operation)
        try:
            result, changes = execution.execute(
                self._shard,
                self._clock,
                operation,
                room,
                run,
                self._drop_stale,
                max_keys,
                self.on_script_error,
                self.before_page,
            )
        finally:
            self.time_share.record(operation.key, began, self._clock.now_ms())
        if replaced is not None:
            self._forked.mark_transaction(operation, changes, replaced)
        for change in changes:
            if change.key in operation.writes and change.key != placeholder:
                observer.record(operation, change.key, change)
        return result, changes

    def in_turn(
        self, operation: Transaction, deadline: int, apply: Callable[[], Outcome]
    ) -> Awaitable[Outcome]:
        """Waits for the transaction's turn, and then calls `apply`, which passes it to `Primary.apply`.

        The result is Postponed if the turn does not come in time.
        """
        return self._queue.execute(operation, deadline, partial(self._take_turn, operation, apply))

    def _take_turn(self, operation: Transaction, apply: Callable[[], Outcome]) -> Outcome:
        self._in_turn = operation
        try:
            return apply()
        finally:
            self._in_turn = None

    def _run_listed(self, operation: Transaction, replaced: set[str], keyspace: Keyspace) -> list[bytes]:
        """Runs a transaction while writes are listed. Adds the keys it overwrites unread to `replaced`."""
        response = operation.run(keyspace)
        replaced.update([key for key in keyspace.replaced if key in keyspace.staged])
        if self._ownership.is_contested and not replaced.issuperset(operation.keys):
            raise contested()
        for key in operation.writes:
            self._forked.edited(key)
        if not replaced.issuperset(keyspace.staged):
            self._forked.link(list(keyspace.staged))
        return response


def _run_open(run: Run, operation: Transaction, observer: CommitObserver, keyspace: Keyspace) -> list[bytes]:
    """Runs a transaction with `UndeclaredKeys`, and shows the observer all its keys before any is stored."""
    response = run(keyspace)
    observer.begin_transaction(operation)
    return response
