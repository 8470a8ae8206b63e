"""Memory accounting and admission control for messages in flight, across all connections of a process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from cacheservice.rpc.http2.receiver import Receiver
from cacheservice.rpc.http2.scheduler import Soon, Turns

WINDOW_BYTES: Final = 4 * 1024 * 1024
"""Flow-control window that a client grants a server for each stream, in bytes."""
CALLERS_WINDOW_BYTES: Final = 256 * 1024
"""Flow-control window that a server grants a client for each stream, in bytes.

For the rest of a longer message, the client gets a larger one when there is room.
"""
MAX_UNSENT_BYTES: Final = 64 * 1024 * 1024
"""Maximum number of unsent bytes of a connection; above it, the server accepts no new streams there."""
COPIES: Final = 2
"""Number of copies of a request that are in memory at a time: the received bytes and the parsed request, or
the parsed request and the entry to store."""
KEPT_BYTES: Final = 1_024
"""Minimum size of a request whose memory is counted while it is in progress. A call itself takes as much."""
CALL_BYTES: Final = 2_048
"""Estimate for an open call with a smaller request, beside its headers."""
HEADER_COPIES: Final = 4
"""Estimate for the memory of decoded headers, as a multiple of their size."""
FEW_CALLS_BYTES: Final = 32 * 1024
"""Memory for open calls that a connection may always have, however many the others have."""
MOST_WANTED: Final = 4
"""Maximum that waiting calls may request in total, as a multiple of the limit; further calls are refused."""
SMALL_BYTES: Final = 1024 * 1024
"""Number of unsent bytes that a connection may always have, however much the others have."""
PARTS_OF_ONE: Final = 16
"""Divisor of a connection's limit: this part of it is always available, whatever others hold."""
_NO_LIMIT: Final = 2**60


class WaitingStream(Protocol):
    """The members of connection.Stream that a budget needs in order to suspend and resume it."""

    receiver: Receiver
    waits_for_memory: bool

    def memory_available(self) -> None: ...


class MemoryBudget:
    """A memory account, in bytes, that connections share.

    It counts partially received messages by their announced length, requests in progress, and data that was
    sent but not accepted by the peer. A message for which there is no room waits: its sender can send no more
    of it than a flow-control window. `refusal` contains the encoded trailers for calls that cannot wait
    either; without it, every call can wait.
    """

    def __init__(
        self,
        limit: int = _NO_LIMIT,
        of_one: int = _NO_LIMIT,
        refusal: bytes = b"",
        soon: Soon = lambda call: call(),
    ) -> None:
        self.limit = limit
        self.of_one = of_one
        """Maximum for one connection."""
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
        self.of_calls = 0
        """Estimate for the open calls beyond the first few of each connection; they may take half the limit.

        Not part of `used`: large messages must not keep small calls out, nor these them.
        """
        self.turns = Turns(soon)
        self.soon = soon
        self._waiting: dict[ConnectionBudget, None] = {}
        self._is_woken = False

    @property
    def total(self) -> int:
        """All bytes held, including those of waiting messages."""
        return self.used + self.parked

    @property
    def is_scarce(self) -> bool:
        """Whether over half of the limit is in use, so that idle streams keep others waiting."""
        return self.used > self.limit // 2

    def is_overdrawn_by(self, size: int) -> bool:
        """Whether `size` more bytes that were not reserved would exceed the limit by more than a third."""
        size = min(size, self.limit // 2)
        return bool(self.refusal) and self.total + size > self.limit + self.limit // 3

    def free(self, size: int) -> None:
        self.used -= size
        if self._waiting and not self._is_woken:
            self._is_woken = True
            self.soon(self._share_out)

    def wait(self, share: ConnectionBudget) -> None:
        self._waiting[share] = None

    def _share_out(self) -> None:
        """Resumes streams for which there is room, one per connection.

        Then checks again, because only afterwards is it known how much they use.
        """
        self._is_woken = False
        has_room = False
        for share in list(self._waiting):
            if share.go_on():
                has_room = True
                # Moves it to the end, so that others go first next time.
                del self._waiting[share]
                self._waiting[share] = None
            if not share.is_waiting:
                del self._waiting[share]
        if has_room and self._waiting and not self._is_woken:
            self._is_woken = True
            self.soon(self._share_out)


class ConnectionBudget:
    """The buffers of one connection. Unless it `is_bounded`, they are counted, but never wait."""

    def __init__(self, buffers: MemoryBudget, *, is_bounded: bool) -> None:
        self.buffers = buffers
        self.held = 0
        self.unsent = 0
        self.parked = 0
        self._of_calls = -FEW_CALLS_BYTES
        """Estimate for its open calls. Only what is above 0 counts for all connections."""
        self._is_bounded = is_bounded
        self._wanted: dict[WaitingStream, int] = {}
        """Bytes that each stream is waiting for."""
        self._parked: dict[WaitingStream, int] = {}
        """Bytes received of the messages of these streams."""
        self._line: Turns | None = None
        self._answering: dict[WaitingStream, None] = {}
        """Streams that wait until the peer has accepted earlier answers."""

    @property
    def is_waiting(self) -> bool:
        return len(self._wanted) + len(self._answering) > 0

    def move(self, buffers: MemoryBudget) -> None:
        """Moves the connection to another account. Must be called before any stream waits."""
        self.buffers.unsent -= self.unsent
        self.buffers.free(self.held)
        buffers.unsent += self.unsent
        buffers.used += self.held
        self.buffers.of_calls -= max(0, self._of_calls)
        buffers.of_calls += max(0, self._of_calls)
        self.buffers = buffers

    def open_call(self, header_bytes: int) -> int:
        """Counts a new call; returns what `close_call` needs, or 0 if there is no room for it."""
        size = CALL_BYTES + HEADER_COPIES * header_bytes
        after = self._of_calls + size
        if after > 0:
            buffers = self.buffers
            if buffers.of_calls >= buffers.limit // 2 and buffers.refusal:
                return 0
            buffers.of_calls += min(size, after)
        self._of_calls = after
        return size

    def close_call(self, size: int) -> None:
        if self._of_calls > 0:
            self.buffers.of_calls -= min(size, self._of_calls)
        self._of_calls -= size

    def hold(self, size: int) -> None:
        self.held += size
        self.buffers.used += size

    def free(self, size: int) -> None:
        self.held -= size
        self.buffers.free(size)

    def queue(self, size: int) -> None:
        """Counts `size` bytes that were sent, but that the peer does not accept yet."""
        self.unsent += size
        self.buffers.unsent += size
        self.hold(size)

    def taken(self, size: int) -> None:
        """Releases `size` of these bytes, because the peer has accepted them or they will not be sent."""
        self.unsent -= size
        self.buffers.unsent -= size
        self.free(size)

    def has_room(self, size: int) -> bool:
        """Whether there is room for `size` more bytes.

        For a large message, half of the limit is enough; otherwise it might never be admitted.
        """
        buffers = self.buffers
        return not self._is_bounded or (
            buffers.used + min(size, buffers.limit // 2) <= buffers.limit
            and self.held + min(size, buffers.of_one // 2) <= buffers.of_one
        )

    def may_answer(self) -> bool:
        """Whether the peer accepts answers fast enough to produce another one."""
        buffers = self.buffers
        return self.unsent <= SMALL_BYTES or (
            self.unsent <= buffers.of_one and buffers.unsent <= buffers.limit
        )

    def is_overdrawn_by(self, size: int) -> bool:
        """Like `MemoryBudget.is_overdrawn_by`, but never for a connection that holds next to nothing."""
        is_small = self.held + self.parked + size <= self.buffers.of_one // PARTS_OF_ONE
        return self._is_bounded and not is_small and self.buffers.is_overdrawn_by(size)

    def want(self, stream: WaitingStream, size: int, come: int) -> bool:
        """Makes the stream wait until there is room for `size` more bytes.

        `come` is the number of bytes received of its message. Returns False if too many bytes are already
        requested.
        """
        buffers = self.buffers
        more = size - self._wanted.get(stream, 0)
        if (
            buffers.refusal
            and not stream.waits_for_memory
            and buffers.wanted + more > MOST_WANTED * buffers.limit
        ):
            return False
        buffers.wanted += more
        self._wanted[stream] = size
        self._park(come - self._parked.get(stream, 0))
        self._parked[stream] = come
        buffers.wait(self)
        return True

    def wait_in_line(self, step: Callable[[], None]) -> None:
        """Calls the function in a later turn. All such steps of a connection share one place in the line."""
        self._line = self._line or Turns(self.buffers.turns.wait)
        self._line.wait(step)

    def wait_to_answer(self, stream: WaitingStream) -> None:
        """Calls `writable` of the stream's receiver once `may_answer` is True."""
        self._answering[stream] = None
        self.buffers.wait(self)

    def got(self, stream: WaitingStream) -> None:
        """Ends the stream's wait for room."""
        self.buffers.wanted -= self._wanted.pop(stream, 0)
        self._park(-self._parked.pop(stream, 0))

    def _park(self, size: int) -> None:
        self.parked += size
        self.buffers.parked += size

    def forget(self, stream: WaitingStream) -> None:
        """Removes a stream that has ended."""
        if self.is_waiting:
            self.got(stream)
            self._answering.pop(stream, None)

    def go_on(self) -> bool:
        """Resumes one stream that can continue; returns False if there is none."""
        if self._answering and self.may_answer():
            stream = next(iter(self._answering))
            del self._answering[stream]
            stream.receiver.writable()
            return True
        for stream, size in self._wanted.items():
            if self.has_room(size):
                self.got(stream)
                stream.memory_available()
                return True
        return False
