"""Memory accounting and admission control for messages in flight, across all connections of a process.

A quarter of the buffers is reserved for other nodes. When the clients' part is full, messages above 256 KiB
wait, and are refused if too many do. At twice that part, the node also refuses list pops, reads with
responses above 64 KiB, and requests on connections that have over 32 KiB in progress. A call that stalls is
ended after five to ten seconds once half of the buffers is in use, and otherwise after five minutes. Idle
streams have no deadline.
"""

from collections.abc import Callable
from typing import Final, Protocol

from cacheservice.rpc.http2.receiver import Receiver
from cacheservice.rpc.http2.step_queue import Soon, StepQueue

WINDOW_BYTES: Final = 4 * 1024 * 1024
"""Flow-control window that a client grants a server for each stream, in bytes."""
SERVER_WINDOW_BYTES: Final = 256 * 1024
"""Flow-control window that a server grants a client for each stream, in bytes.

For the rest of a longer message, the client gets a larger one when there is room.
"""
MAX_UNSENT_BYTES: Final = 64 * 1024 * 1024
"""Maximum number of unsent bytes of a connection; above it, the server accepts no new streams there."""
COPIES: Final = 2
"""Number of copies of a request that are in memory at a time: the received bytes and the parsed request, or
the parsed request and the entry to store."""
KEPT_BYTES: Final = 1_024
"""Minimum size of a request that is charged while in flight. CALL_BYTES covers smaller ones."""
CALL_BYTES: Final = 2_048
"""Estimated memory of an open call with a small request, without its headers."""
HEADER_COPIES: Final = 4
"""Estimate for the memory of decoded headers, as a multiple of their size."""
FREE_CALLS_BYTES: Final = 32 * 1024
"""Memory for open calls that each connection may use outside the shared limit."""
MAX_WAITING_FACTOR: Final = 4
"""Waiting messages may need this multiple of the limit in total. Further calls are refused."""
SMALL_BYTES: Final = 1024 * 1024
"""Number of unsent bytes that a connection may have, even if others have overdrawn the budget."""
GUARANTEED_DIVISOR: Final = 16
"""A connection may use its limit divided by this number, even if others have overdrawn the budget."""
MAX_OVERDRAFT: Final = 2
"""These two allowances add up over the connections, so they end at this multiple of the shared limit."""
MIN_ALLOWANCE_BYTES: Final = 64 * 1024
"""What remains of them then, so that small calls go on."""
_NO_LIMIT: Final = 2**60


def _call_bytes(header_bytes: int) -> int:
    return CALL_BYTES + HEADER_COPIES * header_bytes


class WaitingStream(Protocol):
    """The members of connection.Stream that a budget needs in order to suspend and resume it."""

    receiver: Receiver
    waits_for_memory: bool

    def memory_available(self) -> None: ...


class CallerShare:
    """The bytes that all connections of one application hold, including messages that wait for room."""

    def __init__(self) -> None:
        self.used = 0


class MemoryBudget:
    """A memory account, in bytes, that connections share.

    It counts partially received messages by their announced length, requests in flight, and data that was
    sent but not accepted by the peer. A message for which there is no room waits: its sender can send no more
    of it than a flow-control window. `refusal` contains the encoded trailers for calls that cannot wait
    either; without it, every call can wait.
    """

    def __init__(
        self,
        limit: int = _NO_LIMIT,
        per_connection: int = _NO_LIMIT,
        refusal: bytes = b"",
        soon: Soon = lambda call: call(),
    ) -> None:
        self.limit = limit
        self.per_connection = per_connection
        """Maximum bytes that one connection may hold."""
        self.refusal = refusal
        self.used = 0
        self.parked = 0
        """Bytes received of messages that wait for room.

        Not part of `used`, or these messages would block each other.
        """
        self.unsent = 0
        """The part of `used` that peers have not accepted yet."""
        self.wanted = 0
        """Bytes that waiting messages need."""
        self.call_bytes = 0
        """Estimated memory of open calls beyond each connection's first few, up to `max_call_bytes`.

        It includes the parsed commands of long pipelines on the Redis port.
        It is not part of `used`, so that large messages and small calls cannot lock each other out.
        """
        self.waiting_bytes = 0
        """The part of `used` for calls that wait for other calls, up to `max_call_bytes`.

        They are not in `call_bytes`, or they could lock out the calls that they wait for.
        """
        self.shares: dict[str, CallerShare] = {}
        """Memory use by application. Half the limit is guaranteed to the applications in equal parts."""
        self.step_queue = StepQueue(soon)
        self.soon = soon
        self._waiting: dict[ConnectionBudget, None] = {}
        self._is_woken = False

    @property
    def total(self) -> int:
        """All bytes held, including those of waiting messages."""
        return self.used + self.parked

    @property
    def max_call_bytes(self) -> int:
        return self.limit // 2

    @property
    def is_scarce(self) -> bool:
        """Whether over half of the limit is in use, so that idle streams keep others waiting."""
        return self.used > self.limit // 2

    def is_overdrawn_by(self, size: int) -> bool:
        """Whether `size` more bytes that were not reserved would exceed the limit by more than a third."""
        size = min(size, self.limit // 2)
        return bool(self.refusal) and self.total + size > self.limit + self.limit // 3

    def is_allowed(self, size: int, allowance: int) -> bool:
        """Whether `size` bytes are within a connection's `allowance`; see MAX_OVERDRAFT."""
        return size <= allowance and (size <= MIN_ALLOWANCE_BYTES or self.total < MAX_OVERDRAFT * self.limit)

    def free(self, size: int) -> None:
        self.used -= size
        if self._waiting and not self._is_woken:
            self._is_woken = True
            self.soon(self._resume_waiting)

    def hold_waiting(self, size: int) -> bool:
        """Charges a call that begins to wait for other calls. Returns False if there is no room."""
        if self.refusal and self.waiting_bytes + size > self.max_call_bytes:
            return False
        self.waiting_bytes += size
        self.used += size
        return True

    def free_waiting(self, size: int) -> None:
        self.waiting_bytes -= size
        self.free(size)

    def wait(self, budget: ConnectionBudget) -> None:
        self._waiting[budget] = None

    def _resume_waiting(self) -> None:
        """Resumes one waiting stream per connection if there is room, and schedules another round."""
        self._is_woken = False
        has_room = False
        for budget in list(self._waiting):
            if budget.resume():
                has_room = True
                # Moves it to the end, so that others go first next time.
                del self._waiting[budget]
                self._waiting[budget] = None
            if not budget.is_waiting:
                del self._waiting[budget]
        if has_room and self._waiting and not self._is_woken:
            self._is_woken = True
            self.soon(self._resume_waiting)


class ConnectionBudget:
    """One connection's part of a MemoryBudget. Unless `is_bounded`, it only counts and never blocks."""

    def __init__(self, shared_budget: MemoryBudget, *, is_bounded: bool) -> None:
        self.shared_budget = shared_budget
        self.held = 0
        self.unsent = 0
        self.parked = 0
        self._call_bytes = -FREE_CALLS_BYTES
        """Estimated memory of the open calls minus FREE_CALLS_BYTES. Only a positive value is shared."""
        self._is_bounded = is_bounded
        self._share: CallerShare | None = None
        self._wanted: dict[WaitingStream, int] = {}
        """Bytes that each stream is waiting for."""
        self._parked: dict[WaitingStream, int] = {}
        """Bytes that each waiting stream has already received of its message."""
        self._step_queue: StepQueue | None = None
        self._blocked_responders: dict[WaitingStream, None] = {}
        """Streams that wait until the peer has accepted earlier responses."""

    @property
    def is_waiting(self) -> bool:
        return len(self._wanted) + len(self._blocked_responders) > 0

    @property
    def has_many_calls(self) -> bool:
        """Whether the connection's open calls exceed FREE_CALLS_BYTES."""
        return self._call_bytes > 0

    def move(self, shared_budget: MemoryBudget) -> None:
        """Moves the connection to another shared budget. Must be called before any stream waits."""
        self.shared_budget.unsent -= self.unsent
        self.shared_budget.free(self.held)
        shared_budget.unsent += self.unsent
        shared_budget.used += self.held
        self.shared_budget.call_bytes -= max(0, self._call_bytes)
        shared_budget.call_bytes += max(0, self._call_bytes)
        self.charge_to("")
        self.shared_budget = shared_budget

    def charge_to(self, account: str) -> None:
        """Charges the connection's memory to an application, or to none if `account` is empty."""
        self._charge(-self.held - self.parked)
        self._share = self.shared_budget.shares.setdefault(account, CallerShare()) if account else None
        self._charge(self.held + self.parked)

    def _charge(self, size: int) -> None:
        if self._share is not None:
            self._share.used += size

    def _is_guaranteed(self, size: int) -> bool:
        """Whether `size` more bytes are within the guaranteed share of the connection's application."""
        share, shared = self._share, self.shared_budget
        return share is not None and (share.used + size) * len(shared.shares) <= shared.limit // 2

    def is_free_call(self, header_bytes: int) -> bool:
        """Whether a new call would be within FREE_CALLS_BYTES."""
        return self._call_bytes + _call_bytes(header_bytes) <= 0

    def open_call(self, header_bytes: int) -> int:
        """Charges a new call. Returns the bytes to pass to `close_call`, or 0 if there is no room."""
        size = _call_bytes(header_bytes)
        after = self._call_bytes + size
        if after > 0:
            shared_budget = self.shared_budget
            if shared_budget.call_bytes >= shared_budget.max_call_bytes and shared_budget.refusal:
                return 0
            shared_budget.call_bytes += min(size, after)
        self._call_bytes = after
        return size

    def close_call(self, size: int) -> None:
        if self._call_bytes > 0:
            self.shared_budget.call_bytes -= min(size, self._call_bytes)
        self._call_bytes -= size

    def hold(self, size: int) -> None:
        self.held += size
        self._charge(size)
        self.shared_budget.used += size

    def free(self, size: int) -> None:
        self.held -= size
        self._charge(-size)
        self.shared_budget.free(size)

    def queue(self, size: int) -> None:
        """Charges `size` bytes of output that the peer has not accepted yet."""
        self.unsent += size
        self.shared_budget.unsent += size
        self.hold(size)

    def dequeue(self, size: int) -> None:
        """Releases `size` bytes of queued output, which were sent or discarded."""
        self.unsent -= size
        self.shared_budget.unsent -= size
        self.free(size)

    def has_room(self, size: int) -> bool:
        """Whether there is room for `size` more bytes.

        For a large message, half of the limit is enough; otherwise it might never be admitted.
        """
        shared_budget = self.shared_budget
        return not self._is_bounded or (
            (
                shared_budget.used + min(size, shared_budget.limit // 2) <= shared_budget.limit
                or self._is_guaranteed(size)
            )
            and self.held + min(size, shared_budget.per_connection // 2) <= shared_budget.per_connection
        )

    def may_respond(self) -> bool:
        """Whether the peer accepts responses fast enough to produce another one."""
        shared_budget = self.shared_budget
        return self.unsent <= SMALL_BYTES or (
            self.unsent <= shared_budget.per_connection
            and (shared_budget.unsent <= shared_budget.limit or self._is_guaranteed(0))
        )

    def is_overdrawn_by(self, size: int) -> bool:
        """Whether `size` more bytes overdraw the shared budget and exceed the guaranteed minimum."""
        shared, held = self.shared_budget, self.held + self.parked
        return (
            self._is_bounded
            and not shared.is_allowed(held + size, shared.per_connection // GUARANTEED_DIVISOR)
            and shared.is_overdrawn_by(size)
            and not self._is_guaranteed(size)
        )

    def wait_for_memory(self, stream: WaitingStream, size: int, received: int) -> bool:
        """Makes the stream wait until there is room for `size` more bytes.

        `received` is the number of bytes received of its message. Returns False if too many bytes are already
        requested.
        """
        shared_budget = self.shared_budget
        more = size - self._wanted.get(stream, 0)
        if (
            shared_budget.refusal
            and not stream.waits_for_memory
            and shared_budget.wanted + more > MAX_WAITING_FACTOR * shared_budget.limit
        ):
            return False
        shared_budget.wanted += more
        self._wanted[stream] = size
        self._park(received - self._parked.get(stream, 0))
        self._parked[stream] = received
        shared_budget.wait(self)
        return True

    def schedule(self, step: Callable[[], None]) -> None:
        """Runs an expensive step in a later turn of the event loop, round-robin with other connections."""
        self._step_queue = self._step_queue or StepQueue(self.shared_budget.step_queue.wait)
        self._step_queue.wait(step)

    def wait_to_respond(self, stream: WaitingStream) -> None:
        """Calls `writable` of the stream's receiver once `may_respond` is True."""
        self._blocked_responders[stream] = None
        self.shared_budget.wait(self)

    def stop_waiting(self, stream: WaitingStream) -> None:
        """Ends the stream's wait for room."""
        self.shared_budget.wanted -= self._wanted.pop(stream, 0)
        self._park(-self._parked.pop(stream, 0))

    def _park(self, size: int) -> None:
        self.parked += size
        self._charge(size)
        self.shared_budget.parked += size

    def forget(self, stream: WaitingStream) -> None:
        """Removes a stream that has ended."""
        if self.is_waiting:
            self.stop_waiting(stream)
            self._blocked_responders.pop(stream, None)

    def resume(self) -> bool:
        """Resumes one stream that can continue; returns False if there is none."""
        if self._blocked_responders and self.may_respond():
            stream = next(iter(self._blocked_responders))
            del self._blocked_responders[stream]
            stream.receiver.writable()
            return True
        for stream, size in self._wanted.items():
            if self.has_room(size):
                self.stop_waiting(stream)
                stream.memory_available()
                return True
        return False
