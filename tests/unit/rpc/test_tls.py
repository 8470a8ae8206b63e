"""TLS on accepted connections, against callers that speak it through the standard library."""

import asyncio
import random
import socket
import ssl
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

import pytest
import uvloop

from cacheservice.rpc.acceptor import Acceptor
from cacheservice.rpc.tls import TlsTransport
from cacheservice.util.certificates import Certificates
from cacheservice.util.scheduler import SLICE_NS, Scheduler
from tests.certificates import Authority
from tests.waiting import until

Run = Callable[[Coroutine[Any, Any, None]], None]
pytestmark = pytest.mark.parametrize("run", [asyncio.run, uvloop.run])


class Recorder(asyncio.Protocol):
    def __init__(self) -> None:
        self.received = bytearray()
        self.lost: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self.received += data

    def eof_received(self) -> bool:
        asyncio.get_running_loop().call_soon(self._answer)
        return True

    def _answer(self) -> None:
        self.transport.write(b"%d bytes" % len(self.received))
        self.transport.close()

    def connection_lost(self, error: Exception | None) -> None:
        self.lost.set_result(error)


class Server(Acceptor):
    def __init__(self, folder: Path) -> None:
        self.certificates = Certificates(Authority().issue(folder / "tls"))
        scheduler = Scheduler(lambda: self._steps * SLICE_NS)
        super().__init__(lambda: self.certificates.server_context(ssl.CERT_REQUIRED), scheduler)
        self._steps, self._next_step = 0, self._queue._next
        self._queue._next = self._timed_step  # type: ignore[method-assign]
        self.served: list[Recorder] = []
        self.port = self.bind("127.0.0.1", 0)
        self.start()

    def _timed_step(self) -> None:
        """Each step of a handshake takes a slice, however fast the machine is."""
        self._steps += 1
        self._next_step()

    def _protocol(self) -> Recorder:
        self.served.append(Recorder())
        return self.served[-1]

    def _max_handshakes(self) -> float:
        return 100


class Caller:
    """A caller that decides when its bytes are sent, and in which pieces."""

    def __init__(self, server: Server, context: ssl.SSLContext | None = None) -> None:
        self.socket = socket.create_connection(("127.0.0.1", server.port))
        self.socket.setblocking(False)
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = context or server.certificates.client_context()
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname="127.0.0.1")

    async def send(self, data: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.socket, data)

    async def receive(self) -> None:
        self.incoming.write(await asyncio.get_running_loop().sock_recv(self.socket, 65_536))

    async def shake_hands(self) -> Caller:
        """Leaves the last message of the handshake unsent."""
        while True:
            with suppress(ssl.SSLWantReadError):
                self.tls.do_handshake()
                return self
            await self.send(self.outgoing.read())
            await self.receive()

    async def read_to_end(self) -> bytes:
        parts = []
        while True:
            try:
                parts.append(self.tls.read(65_536))
            except ssl.SSLWantReadError:
                await self.receive()
            except ssl.SSLZeroReturnError:
                return b"".join(parts)
            else:
                if not parts[-1]:
                    return b"".join(parts)


async def established(folder: Path) -> tuple[Caller, Recorder]:
    server = Server(folder)
    caller = await Caller(server).shake_hands()
    await caller.send(caller.outgoing.read())
    await until(lambda: server.served and not server._handshakes)
    server.unbind()
    return caller, server.served[0]


@pytest.mark.parametrize("largest_piece", [700, 1_000_000])
def test_all_arrives_however_it_is_cut_and_even_with_the_handshake(
    run: Run, tmp_path: Path, largest_piece: int
) -> None:
    async def call() -> None:
        server, rng = Server(tmp_path), random.Random(0)
        caller = await Caller(server).shake_hands()
        messages = [rng.randbytes(size) for size in (1, 16_384, 16_385, 200_000, 3)]
        for message in messages:
            caller.tls.write(message)
        with suppress(ssl.SSLWantReadError):
            caller.tls.unwrap()
        while piece := caller.outgoing.read(rng.randint(1, largest_piece)):
            await caller.send(piece)
            await asyncio.sleep(0)
        await until(lambda: server.served)
        assert await server.served[0].lost is None
        assert server.served[0].received == b"".join(messages)
        assert await caller.read_to_end() == b"232773 bytes", "it is answered after its close_notify"
        caller.socket.close()
        server.unbind()

    run(asyncio.wait_for(call(), 20))


def test_other_work_runs_between_the_last_steps_of_many_handshakes(run: Run, tmp_path: Path) -> None:
    async def call() -> None:
        server = Server(tmp_path)
        callers = [await Caller(server).shake_hands() for _ in range(6)]
        for caller in callers:
            caller.socket.send(caller.outgoing.read())
        counts = set()
        while len(server.served) < len(callers):
            counts.add(len(server.served))
            await asyncio.sleep(0)
        assert counts == set(range(len(callers)))
        for caller in callers:
            caller.socket.close()
        await asyncio.gather(*(each.lost for each in server.served))
        server.unbind()

    run(asyncio.wait_for(call(), 20))


def test_a_caller_that_still_sends_gets_what_was_written_before_the_end(run: Run, tmp_path: Path) -> None:
    async def call() -> None:
        caller, served = await established(tmp_path)
        served.transport.pause_reading()
        caller.tls.write(b"too late")
        await caller.send(caller.outgoing.read())
        served.transport.write(b"x" * 200_000 + b"goodbye")
        served.transport.close()
        assert await caller.read_to_end() == b"x" * 200_000 + b"goodbye"
        caller.socket.close()
        assert await served.lost is None
        assert not served.received

    run(asyncio.wait_for(call(), 20))


def test_a_damaged_record_ends_the_connection(run: Run, tmp_path: Path) -> None:
    async def call() -> None:
        caller, served = await established(tmp_path)
        caller.tls.write(b"request")
        record = bytearray(caller.outgoing.read())
        record[-1] ^= 1
        await caller.send(bytes(record))
        assert isinstance(await served.lost, ssl.SSLError)
        assert not served.received
        caller.socket.close()

    run(asyncio.wait_for(call(), 20))


@pytest.mark.parametrize("ending", ["incomplete", "damaged", "after close_notify"])
def test_unread_data_of_one_caller_does_not_reach_another(run: Run, tmp_path: Path, ending: str) -> None:
    async def call() -> None:
        (first, broken), (second, served) = [await established(tmp_path) for _ in range(2)]
        first.tls.write(b"first")
        if ending == "after close_notify":
            with suppress(ssl.SSLWantReadError):
                first.tls.unwrap()
        records = first.outgoing.read()
        await first.send(records + (records[:9] if ending == "incomplete" else records * 3))
        await until(lambda: broken.received or broken.lost.done())
        second.tls.write(b"second")
        await second.send(second.outgoing.read())
        second.socket.shutdown(socket.SHUT_WR)
        assert await second.read_to_end() == b"6 bytes"
        first.socket.close()
        second.socket.close()
        await asyncio.gather(broken.lost, served.lost)

    run(asyncio.wait_for(call(), 20))


def test_connections_have_no_buffers_of_their_own(run: Run) -> None:
    buffers: set[ssl.MemoryBIO] = set()

    class Context(ssl.SSLContext):
        def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
            buffers.update(arguments[:2])
            return super().wrap_bio(*arguments, **options)

    async def accept() -> None:
        for _ in range(3):
            TlsTransport(Context(ssl.PROTOCOL_TLS_SERVER))

    run(accept())
    assert len(buffers) == 2
    run(accept())
    assert len(buffers) == 4, "another loop may run in another thread"


def test_a_caller_without_a_certificate_is_told_so(run: Run, tmp_path: Path) -> None:
    async def call() -> None:
        server = Server(tmp_path)
        context = ssl.create_default_context(cafile=tmp_path / "tls" / "ca.crt")
        caller = await Caller(server, context).shake_hands()
        await caller.send(caller.outgoing.read())
        with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
            await caller.read_to_end()
        caller.socket.close()
        server.unbind()

    run(asyncio.wait_for(call(), 20))
