"""Shares one Router and its connections among threads, without a thread of its own.

The first caller becomes the leader: it sends and receives for all, until its own call is done. Then it wakes
a follower to take over (Schmidt et al., "Leader/Followers", PLoP 2000).

A caller that is alone sends its operation and reads the response itself, and the router learns nothing of it.
Only if anything but a plain success arrives first, or nothing, does the router take the operation over.

An exception such as KeyboardInterrupt can end the leader at any point. Unless the leader was only waiting,
the next one discards the router and its connections. It starts the unfinished calls again, and writes that
were sent keep their request ids.

The main thread has a multiplexer of its own, because signal handlers run there and may take any time. A
signal handler or finalizer that interrupts a leader gets another multiplexer, which lasts until the leader's
call ends.

Calls outside batches (invalidations, messages, scans, waits for another process's load, and values over 1
MiB) each take a connection from a pool.

Nothing runs between calls. A node therefore closes a connection with an idle stream after some 15 seconds,
and the next call opens a new one. A node that stops waits some 2 seconds for such a connection to close. The
client fetches the topology at the end of a call: every 10 seconds, and within a second after a lost
connection or a response with another ring epoch.

An exception from a signal handler or a time limit has these effects, depending on when it comes.

- While the thread waits: its call is cancelled, as a task's would be.
- While the leader runs the core: the next leader discards the core and its connections, and starts the
  unfinished calls again. Writes keep their request ids, so they take effect once. Another thread's `set_many`
  or `delete_many` raises `OutcomeUnknown`, and a lease in a lost response expires within a second.
- In a codec or a socket call: it is not taken for their error, because its traceback has the handler's frame.
  An exception that another thread injects has none, and must not derive from `Exception`.
- During a pop: the thread first waits for the response, and pushes the elements back.
- During the read of a `get_or_load`: a lease that it was granted is not renewed, and expires within a second.
- Later in a `get_or_load`: the lease is released, even if the application keeps the exception and its
  traceback.
"""

import select
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any, Final

from cacheservice.client.batching.abandoned import AbandonedWrites, UnansweredWrite
from cacheservice.client.batching.batch import Batch, Operation
from cacheservice.client.batching.node_stream import NodeStream
from cacheservice.client.batching.router import CHECK_SECONDS, Router, deadlines_for
from cacheservice.client.sync.driver import BlockingDriver, BlockingLink, Result
from cacheservice.client.sync.nodes import BlockingNodes
from cacheservice.errors import CacheServiceError, OutcomeUnknown
from cacheservice.rpc.channel import KEEPALIVE_SECONDS, real_time
from cacheservice.telemetry.otel import Trace
from cacheservice.util.greenlets import refuse_eventlet

_LEADER: Final = 0
_MAX_CATCH_UP_POLLS: Final = 8
_LONE_WAIT_MS: Final = 10
"""Time after which the router takes a lone call over, so that its timers can run."""
_STUCK_SECONDS: Final = 1.0
"""Time beyond the timeout after which followers give up a leader that makes no progress."""


class Call:
    """A function of the router and `arguments`, which the leader calls. It returns a future or a value.

    If its thread is interrupted, the call is cancelled; unless it `is_shielded`, and can then be run again.
    """

    def __init__(
        self, start: Callable[..., Any], arguments: tuple[Any, ...] = (), is_shielded: bool = False
    ) -> None:
        self.start = start
        self.arguments = arguments
        self.is_shielded = is_shielded
        self.operation: Operation | None = None
        """The operation, if it is all that `start` executes."""
        self.began = real_time()
        self.gives_up_at: float = inf
        """The time at which its thread cancels it, and raises TimeoutError."""
        self.trace: Trace | None = None
        self.thread = 0
        self.multiplexer: Multiplexer | None = None
        self.stream: NodeStream | None = None
        """The stream on which the caller has sent the operation itself."""
        self.router: Router | None = None
        """The router on which the call was started."""
        self.future = Result()
        self.is_cancelled = False
        self.gate: Any = None
        """The lock that the call's thread waits for while it is a follower."""
        self.nested: Multiplexer | None = None
        """The multiplexer of the signal handlers and finalizers that interrupt this call while it leads."""

    def wake(self, _: object = None) -> None:
        if self.gate is not None:
            try:  # noqa: SIM105
                self.gate.release()
            except RuntimeError:
                pass  # It has been woken already.


_EXECUTE: Final[Callable[..., Any]] = Router.execute


def call_of(operation: Operation, is_shielded: bool = False) -> Call:
    call = Call(_EXECUTE, (operation,), is_shielded)
    call.operation = operation
    return call


class Multiplexer:
    """Runs the calls of any threads or greenlets. It connects at the first one."""

    def __init__(
        self, nodes: BlockingNodes, new_router: Callable[[BlockingDriver], Router], timeout: float
    ) -> None:
        self.is_retired = False
        """Whether all calls fail: in a forked child, and after a leader got stuck."""
        self._nodes = nodes
        self._new_router = new_router
        self._timeout = timeout
        self._calls: dict[Call, None] = {}
        """The calls whose threads are inside `run`, oldest first."""
        self._queue: deque[Call] = deque()
        self._leader: dict[int, Call] = {}
        """A lock that names its holder. Taking and releasing it are single steps, and can be repeated."""
        self._sent: dict[int, Batch] = {}
        """The writes that were sent and have no known outcome, by request id. They outlive a router."""
        self._driver = BlockingDriver(nodes, self._sent)
        self._router = new_router(self._driver)
        self._is_intact = False
        """Whether the router may be used. It is false while the leader changes it."""
        self._is_polling = False
        self._is_closing = False
        self._polled_at = 0.0
        self._quiet_until = 0.0
        """Until this time the router has nothing to do, so that a lone call may bypass it."""
        self._attempt_seconds = 0.0
        self._lone: Call | None = None
        """The call that may be in flight without the router's knowledge."""
        self._wakeup: list[Any] = []
        """The two ends of a socket pair, by which followers end the leader's wait."""

    def run(self, call: Call, thread: int = 0) -> None:
        """Returns when the call's future is done. `thread` is the caller's, if it is known."""
        call.thread = thread or threading.get_ident()
        leader = self._leader.get(_LEADER)
        if leader is not None and leader.thread == call.thread:
            self._run_nested(call, leader)
            return
        try:
            is_new, call.multiplexer = call.multiplexer is None, self
            self._calls[call] = None
            if not (is_new and call.began < self._quiet_until and self._run_alone(call)):
                self._queue.append(call)
                self._wait(call)
            self._leave(call)
        except BaseException:
            if not call.is_shielded:
                call.is_cancelled = True
                call.future.cancel()
            self._leave(call)
            raise

    def is_quiet(self) -> bool:
        """Whether no call is in flight or abandoned, so that a unary write need not ask the router."""
        return self._is_intact and not self._calls and self._lone is None and real_time() < self._quiet_until

    def end_quiet(self) -> None:
        """Makes the next call pass the router, for instance to show it a new topology."""
        self._quiet_until = 0.0

    def may_have_abandoned(self) -> bool:
        """Whether `copy_abandoned` may add anything. Any thread may call this."""
        return self._lone is not None or not (self._quiet_until and self._is_intact)

    def copy_abandoned(self, target: AbandonedWrites) -> None:
        """Adds the writes that were given up, and may still be executed. Any thread may call this."""
        lone = self._lone
        if (
            lone is not None
            and lone.future.cancelled()
            and lone.operation is not None
            and lone.stream is not None
        ):
            key, request_id = lone.operation.key, lone.operation.request_id
            if request_id:
                target.add(UnansweredWrite(key, request_id, lone.stream.address, lone.began + self._timeout))
        target.update(self._router.abandoned)
        for batch in list(self._sent.values()):
            if any(future.cancelled() for future in batch.receiver.awaited()):
                target.add_batch(batch, batch.deadline)

    def close(self) -> None:
        """Waits for the calls of other threads. The connections are closed once no call is in flight."""
        thread = threading.get_ident()
        calls = list(self._calls)
        deadline = real_time() + self._timeout
        self._is_closing = True
        if all(call.thread != thread for call in calls):
            while any(call in self._calls for call in calls) and real_time() < deadline:
                time.sleep(0.001)
            if self._wakeup:
                self._is_closing = True
                with suppress(OutcomeUnknown):  # The leader is stuck, and disconnects when it continues.
                    self.run(Call(id))

    def retire(self) -> None:
        """Closes the sockets for good. No other thread may be inside `run`, as in a forked child."""
        self.is_retired = True
        self._disconnect()
        for call in list(self._calls):
            if call.nested is not None:
                call.nested.retire()

    def _run_nested(self, call: Call, leader: Call) -> None:
        """Runs the call of a signal handler or finalizer that has interrupted the leader."""
        if leader.nested is None:
            nested = Multiplexer(self._nodes, self._new_router, self._timeout)
            self.copy_abandoned(nested._router.abandoned)
            leader.nested = leader.nested or nested
        leader.nested.run(call)

    def _run_alone(self, call: Call) -> bool:
        """Executes the call if it is the only one, and gets a plain success. Otherwise it must be queued."""
        operation = call.operation
        if operation is None or len(self._calls) > 1 or self._leader.setdefault(_LEADER, call) is not call:
            return False
        if (
            self._lone is not None
            or self._queue
            or self._is_closing
            or self.is_retired
            or call.trace is not None
        ):
            return False
        if not (self._is_intact and call.began < self._quiet_until):
            return False
        self._is_intact = False
        router = self._router
        stream = router.lone_stream(operation)
        if stream is None:
            self._is_intact = True
            return False
        link = stream.link
        assert isinstance(link, BlockingLink)
        message = stream.flat_message(operation, self._attempt_seconds, call.began)
        call.stream = stream
        self._lone = call
        link.write(message)
        self._is_intact = self._is_polling = True
        is_ready = not self._queue and link.is_only_one_ready(_LONE_WAIT_MS)
        self._is_intact = self._is_polling = False
        response = link.take_flat(operation.batch_id, router.ring_epoch) if is_ready else None
        if response is not None:
            call.future.set_result(operation.flat_result(response))
            self._lone = None
        else:
            self._hand_over(call)
            link.catch_up()
            self._driver.flush()
        self._end_lead(call)
        return call.future.is_done

    def _hand_over(self, call: Call) -> None:
        """Gives a lone call to the router, as a batch that was sent with its request id. May be repeated."""
        self._quiet_until = 0.0
        operation, stream, future = call.operation, call.stream, call.future
        if operation is not None and stream is not None and (future.cancelled() or not future.is_done):
            awaited: Any = future
            deadlines = self._router.deadlines_since(call.began, self._attempt_seconds)
            batch = stream.adopt(operation, awaited, deadlines, call.began)
            if batch.request_id:
                self._sent.setdefault(batch.request_id, batch)
            future.add_done_callback(call.wake)
            call.router = self._router
        self._lone = None

    def _wait(self, call: Call) -> None:
        polled_at, stuck_seconds = 0.0, 0.0
        while not call.future.is_done:
            if self.is_retired:
                reason = "the process was forked, or the thread that held the connections has stopped"
                raise OutcomeUnknown(f"{reason}; the call may have been executed")
            seconds = min(CHECK_SECONDS, call.gives_up_at - real_time())
            if seconds <= 0:
                raise TimeoutError
            if self._leader.setdefault(_LEADER, call) is call:
                self._lead(call)
            elif call.gate is None:
                gate = threading.Lock()
                gate.acquire()
                call.gate = gate
                self._end_poll()
            elif not call.gate.acquire(True, seconds):
                stuck_seconds = stuck_seconds + seconds if self._polled_at == polled_at else 0.0
                polled_at = self._polled_at
                self.is_retired |= stuck_seconds > self._timeout + _STUCK_SECONDS

    def _end_poll(self) -> None:
        if self._is_polling:
            self._is_polling = False
            with suppress(BlockingIOError, IndexError):
                self._wakeup[1].send(b"!")

    def _leave(self, call: Call) -> None:
        self._calls.pop(call, None)
        if self._leader.get(_LEADER) is call:
            self._is_polling = False
            self._leader.clear()
        if self._calls and not self._leader:
            for other in list(self._calls):
                if not other.future.is_done:
                    other.wake()
                    break
        if call.nested is not None:
            call.nested.close()

    def _lead(self, call: Call) -> None:
        idle_seconds = real_time() - self._polled_at
        was_intact, self._is_intact = self._is_intact, False
        self._quiet_until = 0.0
        if self._lone is not None:
            self._hand_over(self._lone)
        if not was_intact or idle_seconds > KEEPALIVE_SECONDS:
            self._reset()
        elif idle_seconds > CHECK_SECONDS:
            # Nodes may have closed connections in the meantime.
            for _ in range(_MAX_CATCH_UP_POLLS):
                if not self._poll(0.0):
                    break
        placement = self._nodes.placement
        if placement is not None and placement is not self._router.placement:
            self._router.place(placement)
        while not self.is_retired:
            while self._queue:
                self._start(self._queue.popleft())
            self._driver.flush()
            if call.future.is_done or self._polled_at >= call.gives_up_at:
                break
            self._poll(min(CHECK_SECONDS, min(self._driver.next_timer(), call.gives_up_at) - real_time()))
        if self._sent:
            self._forget_completed()
        self._note_quiet()
        self._end_lead(call)

    def _end_lead(self, call: Call) -> None:
        if self.is_retired or (self._is_closing and len(self._calls) == 1 and call.future.is_done):
            self._disconnect()
        else:
            self._is_intact = True

    def _note_quiet(self) -> None:
        """Lets lone calls bypass the router until its next timer, and at most until it should poll again."""
        if len(self._calls) == 1 and not self._sent and self._driver.is_flushed and self._router.is_quiet():
            self._attempt_seconds = deadlines_for(0.0, self._timeout, len(self._nodes.addresses))[1]
            self._quiet_until = min(self._polled_at + CHECK_SECONDS, self._driver.next_timer())

    def _start(self, call: Call) -> None:
        router = self._router
        if call.router is router or call.future.is_done or call.future.is_sent:
            return
        if call.trace is not None and not router.is_traced:
            router.trace()
        try:
            started = call.start(router, *call.arguments)
        except CacheServiceError as error:
            call.future.set_exception(error)
            started = None
        if isinstance(started, Result):
            started.trace = call.trace
            started.add_done_callback(call.wake)
            call.future, call.router = started, router
            if call.is_cancelled:
                started.cancel()
        else:
            call.future.set_result(started)
            call.wake()

    def _poll(self, seconds: float) -> bool:
        """Waits for the sockets, and serves them and the timers. Returns whether a socket was ready."""
        self._is_intact = self._is_polling = True
        ready = self._driver.poller.wait(0.0 if self._queue else seconds)
        self._is_intact = self._is_polling = False
        self._polled_at = real_time()
        for advance in ready:
            advance()
        self._driver.run_timers(self._polled_at)
        return bool(ready)

    def _forget_completed(self) -> None:
        for request_id, batch in list(self._sent.items()):
            futures: Any = batch.receiver.awaited()
            is_expired = batch.deadline <= self._polled_at
            future: Result
            for future in futures:
                if not future.is_done or (future.cancelled() and not is_expired):
                    break
            else:
                del self._sent[request_id]

    def _reset(self) -> None:
        """Replaces the router and its connections. If this is interrupted, the next leader repeats it."""
        refuse_eventlet()
        self._driver.close()
        self._driver = BlockingDriver(self._nodes, self._sent)
        if not self._wakeup:
            self._wakeup = list(socket.socketpair())
        for end in self._wakeup:
            end.setblocking(False)
        self._driver.poller.watch(self._wakeup[0].fileno(), select.POLLIN, self._clear_wakeup)
        router = self._new_router(self._driver)
        self._polled_at = real_time()
        for batch in list(self._sent.values()):
            futures: Any = batch.receiver.awaited()
            for future in futures:
                future.is_sent = True
        router.take_over(self._router.abandoned, list(self._sent.values()))
        self._router = router
        self._queue.extend(list(self._calls))

    def _clear_wakeup(self) -> None:
        with suppress(BlockingIOError, IndexError):
            self._wakeup[0].recv(4_096)

    def _disconnect(self) -> None:
        self._is_intact = self._is_closing = False
        self._driver.close()
        ends, self._wakeup = self._wakeup, []
        for end in ends:
            end.close()
