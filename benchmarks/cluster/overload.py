"""Unary writes at an even rate that does not depend on the answers, for `benchmarks.cluster.abusive_callers`.

A sender keeps to HTTP/2: it opens no more streams at a time than the node allows. What it cannot send before
the deadline of a call counts as late, as with every gRPC client.
"""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Mapping
from statistics import median
from struct import Struct
from typing import Any, NamedTuple

from cacheservice.rpc.http2 import frames
from cacheservice.rpc.http2.frames import HEADER_BYTES, Flag, FrameKind, Setting
from cacheservice.rpc.http2.headers import request_head, timeout_header
from cacheservice.v1 import cache_pb2 as pb

CONNECTIONS = 10
DEADLINE_SECONDS = 1.0
AT_ONCE = 8
"""Calls that each connection has open while the peak is measured."""
TICK_SECONDS = 0.002

SERVED, UNTIL_NORMAL = "% of the peak served in time", "ms until normal"
LEAST_SERVED, MOST_UNTIL_NORMAL = 80, 2_000
"""Two of the results, and their goals."""

ENTRIES = 50
"""Entries that a batch writes."""

_parse_header = Struct(">IBI").unpack_from
_SERVICE = f"/{pb.DESCRIPTOR.services_by_name['CacheService'].full_name}"


class Write(NamedTuple):
    """A call: its path and its only message."""

    path: str
    request: bytes


BATCHES = Write(
    f"{_SERVICE}/BatchSet",
    pb.BatchSetRequest(
        requests=[pb.SetRequest(key=f"overload:{number}", value=b"x" * 10) for number in range(ENTRIES)]
    ).SerializeToString(),
)
SINGLE = Write(f"{_SERVICE}/Set", pb.SetRequest(key="overload:1", value=b"x" * 10).SerializeToString())


class Sender(asyncio.Protocol):
    """One connection. `seen` counts what became of its calls, `taken` has the seconds of the served ones."""

    def __init__(self, write: Write) -> None:
        self.ready = asyncio.Event()
        self.seen: Counter[str] = Counter()
        self.taken: list[float] = []
        self.answered = asyncio.Event()
        self._due: deque[float] = deque()
        self._open: dict[int, float] = {}
        """When each open call was due, by stream."""
        head = request_head(write.path, "localhost", is_tls=False) + timeout_header(DEADLINE_SECONDS)
        data = b"\0" + len(write.request).to_bytes(4) + write.request
        self._size = len(data)
        self._parts = (
            frames.header(FrameKind.HEADERS, Flag.END_HEADERS, 0, len(head))[:-4],
            head + frames.header(FrameKind.DATA, Flag.END_STREAM, 0, len(data))[:-4],
            data,
        )
        """A call, without the number of its stream between the parts."""
        self._last = -1
        self._buffer = b""
        self._window = frames.INITIAL_WINDOW
        self._most = 100
        self._transport: Any = None

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        grown = frames.window_update(0, frames.MAX_WINDOW - frames.INITIAL_WINDOW)
        transport.write(frames.PREFACE + frames.settings({}) + grown)

    def call(self, count: int) -> None:
        """Begins so many calls, or lets them wait until the node allows more."""
        self._due.extend([time.monotonic()] * count)
        self._send()

    def expire(self) -> None:
        """Gives up what is late: a client resets such streams."""
        before = time.monotonic() - DEADLINE_SECONDS
        while self._due and self._due[0] < before:
            self._due.popleft()
            self.seen["late"] += 1
        late = []
        for stream, due in self._open.items():
            if due >= before:
                break
            late.append(stream)
        for stream in late:
            del self._open[stream]
            self.seen["late"] += 1
            if not self._transport.is_closing():
                self._transport.write(frames.reset(stream, frames.ErrorCode.CANCEL))
        self._send()

    def _send(self) -> None:
        if self._transport.is_closing():
            return
        count = min(len(self._due), self._most - len(self._open), self._window // self._size)
        if count <= 0:
            return
        streams = range(self._last + 2, self._last + 2 * count + 1, 2)
        self._last = streams[-1]
        self._window -= count * self._size
        self._open.update({stream: self._due.popleft() for stream in streams})
        self.seen["sent"] += count
        self._transport.write(b"".join([stream.to_bytes(4).join(self._parts) for stream in streams]))

    def data_received(self, data: bytes) -> None:
        data = self._buffer + data
        position, size = 0, len(data)
        served, ended = [], []
        while size - position >= HEADER_BYTES:
            first, flags, stream = _parse_header(data, position)
            end, kind = position + HEADER_BYTES + (first >> 8), first & 0xFF
            if end > size:
                break
            if kind == FrameKind.HEADERS:
                if flags & Flag.END_STREAM:
                    ended.append(stream)
            elif kind == FrameKind.DATA:
                served.append(stream)
            elif kind == FrameKind.RST_STREAM:
                ended.append(stream)
            elif kind == FrameKind.WINDOW_UPDATE and not stream:
                self._window += int.from_bytes(data[position + HEADER_BYTES : end])
            elif kind == FrameKind.PING and not flags & Flag.ACK:
                payload = data[position + HEADER_BYTES : end]
                self._transport.write(frames.frame(FrameKind.PING, Flag.ACK, 0, payload))
            elif kind == FrameKind.SETTINGS and not flags & Flag.ACK:
                values = frames.parse_settings(data[position + HEADER_BYTES : end])
                self._most = values.get(Setting.MAX_CONCURRENT_STREAMS, self._most)
                self._transport.write(frames.frame(FrameKind.SETTINGS, Flag.ACK, 0))
                self.ready.set()
            elif kind == FrameKind.GOAWAY:
                self.seen[f"told to go away ({data[position + HEADER_BYTES + 8 : end].decode()})"] += 1
            position = end
        self._buffer = data[position:]
        self.taken += self._ended(served, "served")
        self._ended(ended, "refused")
        self._send()

    def _ended(self, streams: list[int], how: str) -> list[float]:
        """Counts those of the calls that are still open; returns the seconds that they took."""
        now, pop = time.monotonic(), self._open.pop
        taken = [now - due for stream in streams if (due := pop(stream, None))]
        if taken:
            late = len([seconds for seconds in taken if seconds > DEADLINE_SECONDS])
            self.seen["late"] += late
            self.seen[how] += len(taken) - late
            self.answered.set()
        return taken

    def connection_lost(self, _: Exception | None) -> None:
        self.seen["connections lost"] += 1

    def close(self) -> None:
        self._transport.abort()


async def connected(address: str, write: Write) -> list[Sender]:
    host, port = address.rsplit(":", 1)
    loop = asyncio.get_running_loop()
    senders = [
        (await loop.create_connection(lambda: Sender(write), host, int(port)))[1] for _ in range(CONNECTIONS)
    ]
    for sender in senders:
        await sender.ready.wait()
    return senders


async def peak(senders: list[Sender], seconds: float) -> float:
    """Calls served a second, when each connection has some open at all times."""

    async def keep_busy(sender: Sender) -> None:
        sender.call(AT_ONCE)
        while True:
            sender.answered.clear()
            await sender.answered.wait()
            sender.call(AT_ONCE - len(sender._open))

    began = time.monotonic()
    tasks = [asyncio.create_task(keep_busy(sender)) for sender in senders]
    await asyncio.sleep(seconds)
    served = sum(sender.seen["served"] for sender in senders) / (time.monotonic() - began)
    for task in tasks:
        task.cancel()
    return served


async def flood(senders: list[Sender], due_by: Callable[[float], int], seconds: float) -> Counter[str]:
    """What became of the calls of that time. `due_by` tells how many are due after so many seconds."""
    for sender in senders:
        sender.seen.clear()
        sender.taken.clear()
    began = time.monotonic()
    due = 0
    while (passed := time.monotonic() - began) < seconds:
        more = due_by(passed) - due
        due += more
        for number, sender in enumerate(senders):
            sender.call((more + number) // len(senders))
            sender.expire()
        await asyncio.sleep(TICK_SECONDS)
    seen = sum((sender.seen for sender in senders), Counter[str]())
    seen["due"] = due
    return seen


async def normal_after(address: str, write: Write, usual: float) -> float:
    """Seconds until ten calls in a row take no longer than five times the usual time."""
    [sender, *others] = await connected(address, write)
    for other in others:
        other.close()
    began = time.monotonic()
    while time.monotonic() - began < 30:
        sender.taken.clear()
        for _ in range(10):
            sender.answered.clear()
            sender.call(1)
            await sender.answered.wait()
        if len(sender.taken) == 10 and max(sender.taken) <= max(0.01, 5 * usual):
            break
    sender.close()
    return time.monotonic() - began


async def overload(factor: int, write: Write, address: str, until: float) -> Counter[str]:
    """`factor` times as many writes as the node can serve, with a deadline of a second."""
    seconds = until - time.monotonic()
    senders = await connected(address, write)
    most = await peak(senders, seconds / 8)
    usual = median(taken for sender in senders for taken in sender.taken)
    lasting = seconds * 3 / 4
    rate = most * factor
    seen = await flood(senders, lambda passed: int(passed * rate), lasting)
    for sender in senders:
        sender.close()
    after = await normal_after(address, write, usual)
    # The speed of a shared machine drifts, so the peak is that before and after.
    senders = await connected(address, write)
    most = (most + await peak(senders, seconds / 8)) / 2
    for sender in senders:
        sender.close()
    told: Counter[str] = Counter({f"{what} a second": round(count / lasting) for what, count in seen.items()})
    told["peak a second"] = round(most)
    told[SERVED] = round(100 * seen["served"] / lasting / most)
    told[UNTIL_NORMAL] = round(after * 1_000)
    return told


def meets_goals(told: Mapping[str, int]) -> bool:
    """Whether the results of `overload` are good enough; True for those of other callers."""
    return told.get(SERVED, 100) >= LEAST_SERVED and told.get(UNTIL_NORMAL, 0) <= MOST_UNTIL_NORMAL
