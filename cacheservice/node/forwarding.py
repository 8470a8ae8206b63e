"""Has other nodes execute single operations, without a task as long as the first one answers."""

from __future__ import annotations

import asyncio
from functools import partial

from cacheservice.errors import AnswerTooLarge, NotReady, WrongOwner
from cacheservice.node.cluster.peers import NOWHERE, attempt_ms
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.deferred import CALL_WAITS, OWNERS, CallWaits, Deferred
from cacheservice.node.node import Node
from cacheservice.node.operations import Operation, Result, Set, may_repeat
from cacheservice.node.routing import MAX_HOPS, RequestRouting, passed_on, unknown


class _Forward:
    """An operation that another node has been asked to execute."""

    def __init__(self, operation: Operation, node_id: str, deadline: int, timeout_ms: int) -> None:
        """That node has `timeout_ms` to answer, and all nodes together until the deadline."""
        self.operation = operation
        self.node_id = node_id
        self.deadline = deadline
        self.timeout_ms = timeout_ms
        self.waits: CallWaits | None = CALL_WAITS.get()
        self.answers: asyncio.Future[list[Result]] = asyncio.get_running_loop().create_future()


class Forwarding:
    """The fast path for other nodes' keys. Node.execute takes over if the first node does not do it."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._routing: RequestRouting = node.routing
        self.taken_over: set[asyncio.Task[list[Result]]] = set()
        """What Node.execute does at the moment."""

    def begin(self, operation: Operation, timeout_ms: int) -> Deferred[list[Result]]:
        """Executes the operation on whichever nodes own its key, and returns its answer in a list."""
        node = self._node
        call = self._routing.new_call(timeout_ms, MAX_HOPS)
        node_id = self._routing.next_node(call, operation, NOWHERE)
        if node_id is None or node_id == node.node_id:
            return Deferred(asyncio.create_task(node.execute((operation,), timeout_ms=timeout_ms)))
        size = len(operation.value) if isinstance(operation, Set) else 0
        limit_ms = attempt_ms(timeout_ms, node.forward_timeout_ms, size, may_repeat=may_repeat(operation))
        forward = _Forward(operation, node_id, call.deadline, limit_ms)
        if forward.waits is not None:
            forward.waits.begin(OWNERS)
        sent = node.transport.forward(
            node_id, (operation,), hops_left=MAX_HOPS - 1, unreachable=NOWHERE, timeout_ms=limit_ms
        )
        (sent if isinstance(sent, asyncio.Future) else asyncio.ensure_future(sent)).add_done_callback(
            partial(self._answered, forward)
        )
        return Deferred(forward.answers)

    def _answered(self, forward: _Forward, sent: asyncio.Future[list[Result]]) -> None:
        if forward.waits is not None:
            forward.waits.end(OWNERS)
        if sent.cancelled():
            forward.answers.cancel()
            return
        tried = NOWHERE
        answer: Result | None
        try:
            [answer] = sent.result()
        except PeerUnreachable as failure:
            failure.__traceback__ = None  # A cycle through `sent` would keep the operation's value.
            self._routing.has_asked(forward.node_id, 1, forward.timeout_ms, failure)
            tried = frozenset((forward.node_id,))
            answer = unknown(forward.operation, failure)
        else:
            self._routing.has_asked(forward.node_id, 1)
            if isinstance(answer, NotReady):
                tried = frozenset((forward.node_id,))
            is_done = not isinstance(answer, (NotReady, AnswerTooLarge, WrongOwner))
            answer = passed_on(answer) if is_done else None
        if forward.answers.done():
            return
        if answer is not None:
            forward.answers.set_result([answer])
            return
        left_ms = max(1, forward.deadline - self._node.now_ms())
        work = self._node.execute((forward.operation,), timeout_ms=left_ms, unreachable=tried)
        task = asyncio.create_task(work)
        self.taken_over.add(task)
        task.add_done_callback(partial(self._finished, forward))
        # Nobody may wait any longer.
        forward.answers.add_done_callback(lambda _: task.cancel())

    def _finished(self, forward: _Forward, task: asyncio.Task[list[Result]]) -> None:
        self.taken_over.discard(task)
        if forward.answers.done():
            return
        if task.cancelled():
            forward.answers.cancel()
        elif (error := task.exception()) is not None:
            forward.answers.set_exception(error)
        else:
            forward.answers.set_result(task.result())
