"""An expired certificate gets nothing from a node, and the operator is told."""

import asyncio
import math
import socket
import ssl
import struct
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import pytest

from cacheservice.server.app import NodeServer
from cacheservice.util.certificates import Certificates, Tls
from tests.certificates import Authority, settings_of
from tests.unit.server.serving import started
from tests.unit.server.telemetry.fetching import fetch, samples_of


def status_call() -> bytes:
    """Returns all that a caller of the rpc Status sends. Only the module ssl resumes a session on demand."""
    headers = {
        b":method": b"POST",
        b":scheme": b"https",
        b":path": b"/cacheservice.v1.AdminService/Status",
        b":authority": b"localhost",
        b"content-type": b"application/grpc",
        b"te": b"trailers",
    }
    block = b"".join(b"\0%c%b%c%b" % (len(name), name, len(value), value) for name, value in headers.items())
    frames = (4, 0, 0, b""), (1, 4, 1, block), (0, 1, 1, bytes(5))  # SETTINGS, HEADERS and DATA.
    return b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"".join(
        struct.pack(">xHBBI", len(payload), *head) + payload for *head, payload in frames
    )


async def node(stack: AsyncExitStack, tls: Tls, transport: str = "builtin") -> NodeServer:
    ports = dict.fromkeys(("redis_listen", "http_listen"), "127.0.0.1:0")
    return await started(
        stack, "n1", transport=transport, redis_placement="spread", **ports, **settings_of(tls)
    )


async def expired(server: NodeServer) -> float:
    samples = await samples_of(server.http_port)
    return samples.of("cacheservice_tls_handshakes_refused_total", reason="expired_certificate")


def let_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.rpc.refused_handshakes.time", SimpleNamespace(time=lambda: math.inf))


async def connect(
    port: int, context: ssl.SSLContext, session: ssl.SSLSession | None = None
) -> ssl.SSLSession | None:
    """Returns the session if the node sends anything."""

    def call() -> ssl.SSLSession | None:
        tcp = socket.create_connection(("127.0.0.1", port), 20)
        with suppress(OSError), context.wrap_socket(tcp, server_hostname="127.0.0.1", session=session) as tls:
            assert tls.session_reused == (session is not None)
            tls.sendall(b"PING\r\n")
            return tls.session if tls.recv(99) else None
        return None

    return await asyncio.to_thread(call)


async def test_refusals_on_both_ports_are_shown(stack: AsyncExitStack, tmp_path: Path) -> None:
    authority = Authority()
    server = await node(stack, authority.issue(tmp_path))
    old = Certificates(authority.issue(tmp_path / "old", not_after=datetime(2020, 1, 1, tzinfo=UTC)))
    for port in (server.port, server.redis_port):
        assert not await connect(port, old.client_context())
    assert await expired(server) == 2
    assert "a caller has an expired certificate" in (await fetch(server.http_port, "/cluster")).text


@pytest.mark.parametrize("name", ["port", "redis_port"])
async def test_no_session_outlives_its_certificate(
    stack: AsyncExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    tls = Authority().issue(tmp_path)
    server, context = await node(stack, tls), Certificates(tls).client_context()
    port = getattr(server, name)
    session = await connect(port, context)
    assert session is not None
    assert not session.has_ticket
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    session = await connect(port, context)
    assert await connect(port, context, session)
    let_expire(monkeypatch)
    assert not await connect(port, context, session)
    assert await expired(server) == 1


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
async def test_grpcio_refuses_the_calls_of_such_a_session(
    stack: AsyncExitStack, version: ssl.TLSVersion, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = Authority().issue(tmp_path)
    server, context = await node(stack, tls, "grpcio"), Certificates(tls).client_context()
    context.maximum_version = version

    def call(session: ssl.SSLSession | None) -> tuple[ssl.SSLSession | None, bytes]:
        tcp = socket.create_connection(("127.0.0.1", server.port), 20)
        with context.wrap_socket(tcp, server_hostname="127.0.0.1", session=session) as secured:
            secured.sendall(status_call())
            received = b""
            while b"grpc-status" not in received and (data := secured.recv(16_384)):
                received += data
            return secured.session, received

    session, _ = await asyncio.to_thread(call, None)
    assert b"default" in (await asyncio.to_thread(call, session))[1]
    let_expire(monkeypatch)
    assert b"has expired" in (await asyncio.to_thread(call, session))[1]
    assert await expired(server) == 1
