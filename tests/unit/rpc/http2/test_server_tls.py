"""The server over TLS: handshakes that take too long, fail or are cut off."""

import asyncio
import select
import socket
import ssl
import sys
import weakref
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
import uvloop

from cacheservice.rpc import acceptor
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.rpc.http2.dispatch import ConnectionLimit, reserve_of
from cacheservice.rpc.http2.server import Server
from cacheservice.rpc.tls import TlsTransport
from cacheservice.util.certificates import Certificates, Tls, names_in
from cacheservice.util.scheduler import MAX_SLICE_NS, Scheduler
from tests.certificates import Authority
from tests.unit.rpc.echo import Echoes
from tests.unit.rpc.raw_client import (
    HELLO,
    Client,
    connected,
    echoes_fixture,  # noqa: F401
    port_fixture,  # noqa: F401
)
from tests.waiting import until


@pytest.fixture
def tls(tmp_path: Path) -> Tls:
    return Authority().issue(tmp_path / "tls")


@pytest.fixture
async def encrypted(tls: Tls, stack: AsyncExitStack) -> tuple[Echoes, int]:
    certificates = Certificates(tls)
    made = Echoes(lambda: certificates.server_context(ssl.CERT_REQUIRED))
    stack.push_async_callback(made.close)
    return made, made.listen()


@pytest.mark.slow
async def test_the_server_shuts_down_amid_handshakes(encrypted: Any, stack: AsyncExitStack) -> None:
    """Of somebody who takes their time, and of somebody who has only just come."""
    made, port = encrypted
    slow = await connected(stack, port, b"\x16\x03\x01")
    await until(lambda: made._handshakes)
    new = await connected(stack, port, b"")
    await made.go_away()
    async with asyncio.timeout(20):
        await made.close()
    assert not made._handshakes
    for client in (slow, new):
        assert await client.is_closed()


async def test_handshakes_count_as_connections(
    tls: Tls, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "HANDSHAKE_SECONDS", 600.0)
    limit = ConnectionLimit(1, (), b"")
    made = Echoes(lambda: Certificates(tls).server_context(ssl.CERT_REQUIRED), limit)
    stack.push_async_callback(made.close)
    port = made.listen()
    most = limit.max_connections + reserve_of(limit.max_connections)
    clients = [await connected(stack, port, b"") for _ in range(most + 2)]
    for client in clients[:2]:
        assert await client.is_closed()
    assert len(made._handshakes) == most
    for client in clients:
        client.writer.close()


async def test_handshakes_have_a_time_limit(
    encrypted: Any, stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "HANDSHAKE_SECONDS", 0.1)
    made, port = encrypted
    client = await connected(stack, port, b"\x16\x03\x01")
    assert await client.is_closed()
    await until(lambda: not made._handshakes)
    assert not made._open


async def test_a_connection_without_tls_is_closed(encrypted: Any, stack: AsyncExitStack) -> None:
    made, port = encrypted
    client = await connected(stack, port)
    assert await client.is_closed()
    await until(lambda: not made._handshakes)
    assert not made._open


@pytest.mark.slow
async def test_a_disconnect_amid_the_handshake_leaks_nothing(encrypted: Any, tls: Tls) -> None:
    made, port = encrypted
    context = Certificates(tls).client_context()
    for _ in range(20):
        raw = socket.create_connection(("127.0.0.1", port))
        raw.setblocking(False)
        wrapped = context.wrap_socket(raw, server_hostname="127.0.0.1", do_handshake_on_connect=False)
        with wrapped:
            while True:
                try:
                    wrapped.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    await asyncio.sleep(0.001)
            wrapped.send(HELLO)
    await until(lambda: not made._handshakes and not made._open)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_over_tls_with_either_event_loop(tls: Tls, run: Callable[[Coroutine[Any, Any, None]], None]) -> None:
    async def call() -> None:
        certificates = Certificates(tls)
        made = Echoes(lambda: certificates.server_context(ssl.CERT_REQUIRED))
        port = made.listen()
        for _ in range(5):
            reader, writer = await asyncio.open_connection(
                "127.0.0.1", port, ssl=certificates.client_context(), server_hostname="127.0.0.1"
            )
            client = Client(reader, writer)
            client.send(HELLO)
            client.call()
            assert await client.echoes()
            writer.close()
            await writer.wait_closed()
        await until(lambda: not made._open)
        await made.close()

    run(asyncio.wait_for(call(), 20))


def test_a_closed_connection_frees_its_buffers_while_its_protocol_lives(tls: Tls) -> None:
    async def call() -> None:
        certificates = Certificates(tls)
        made = Echoes(lambda: certificates.server_context(ssl.CERT_REQUIRED))
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", made.listen(), ssl=certificates.client_context(), server_hostname="127.0.0.1"
        )
        client = Client(reader, writer)
        client.send(HELLO)
        client.call()
        assert await client.echoes()
        [protocol] = made._open
        assert protocol._transport is not None
        state = weakref.ref(protocol._transport._tls)  # type: ignore[attr-defined]
        writer.close()
        await until(lambda: state() is None)
        await made.close()

    uvloop.run(asyncio.wait_for(call(), 20))


@pytest.mark.parametrize(
    ("certificate", "names"),
    [
        (None, ()),
        ({"subject": ((("commonName", "shop"),),)}, ("CN=shop",)),
        (
            {
                "subject": ((("organizationName", "o"),), (("commonName", "shop"),)),
                "subjectAltName": (("DNS", "shop.test"), ("email", "a@b"), ("URI", "spiffe://test/shop")),
            },
            ("shop.test", "spiffe://test/shop", "CN=shop"),
        ),
        ({"subject": ((("organizationName", "o"),),)}, ("(no name)",)),
    ],
)
def test_names_are_read_from_certificates(
    certificate: dict[str, object] | None, names: tuple[str, ...]
) -> None:
    assert names_in(certificate) == names


def client_hello(certificates: Certificates) -> bytes:
    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        certificates.client_context().wrap_bio(ssl.MemoryBIO(), hello, server_hostname="x").do_handshake()
    return hello.read()


async def test_a_burst_does_not_displace_the_handshake_of_a_peer(
    encrypted: Any, tls: Tls, stack: AsyncExitStack
) -> None:
    (made, port), pool = encrypted, ConnectionPool()
    made.share(pool)
    pool.resize(1)
    await connected(stack, port, client_hello(Certificates(tls, is_node=True)))
    await until(lambda: made._begun)
    [peer], hello = made._begun, client_hello(Certificates(tls))
    await connected(stack, port, hello)
    await until(lambda: len(made._begun) == 2)
    client = list(made._begun)[1]
    for _ in range(acceptor.TLS_ACCEPTS):
        await connected(stack, port, hello)
    await until(client.done)
    assert not peer.done()


async def test_peers_go_first_and_then_the_newest(tls: Tls, stack: AsyncExitStack) -> None:
    certificates, scheduler = (
        Certificates(tls),
        Scheduler(count(0, MAX_SLICE_NS).__next__),
    )  # One step a slice.
    answered: list[str] = []
    callers: dict[str, socket.socket] = {}

    def note_answers() -> None:
        waiting = [name for name in callers if name not in answered]
        answered.extend(name for name in waiting if select.select([callers[name]], [], [], 0)[0])

    def context() -> ssl.SSLContext:
        note_answers()
        return certificates.server_context(ssl.CERT_REQUIRED)

    server = Server({}, 1_000, context, scheduler=scheduler)
    stack.push_async_callback(server.close)
    address = ("127.0.0.1", server.bind("127.0.0.1", 0))
    for name in ("old", "peer", "middle", "new"):
        callers[name] = stack.enter_context(socket.create_connection(address))
        callers[name].sendall(client_hello(Certificates(tls, is_node=name == "peer")))
    server.start()
    await until(lambda: "handshake" in scheduler.stats and scheduler.stats["handshake"].steps == 4)
    assert answered == ["peer", "new", "middle"], "each is answered before the next one begins"


@pytest.mark.skipif(sys.platform != "linux", reason="needs POLLRDHUP")
async def test_a_client_that_has_left_gets_no_handshake(tls: Tls, stack: AsyncExitStack) -> None:
    certificates, handshakes = Certificates(tls), list[None]()

    def context() -> ssl.SSLContext:
        handshakes.append(None)
        return certificates.server_context(ssl.CERT_REQUIRED)

    made = Echoes(context)
    stack.push_async_callback(made.close)
    port = made.listen()
    for _ in range(3):
        with socket.create_connection(("127.0.0.1", port)) as caller:
            caller.sendall(client_hello(certificates))
    staying = await connected(stack, port, client_hello(certificates))
    assert await staying.reader.read(1)
    await until(lambda: len(made._handshakes) == 1)
    assert len(handshakes) == 1
    staying.writer.close()


async def test_a_lost_transport_frees_its_session_while_a_protocol_still_holds_it() -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    transport, used_by_session = TlsTransport(context), weakref.ref(context)
    del context
    transport.serve(asyncio.Protocol()).connection_lost(None)
    assert used_by_session() is None
