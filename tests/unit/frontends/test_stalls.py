"""After a stall, a node executes nothing from connections that are already closed."""

import asyncio
import socket
import ssl
import struct
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from cacheservice.driver.v1 import driver_pb2 as driver
from cacheservice.resp.protocol import encode
from cacheservice.rpc import grpcio, stall_check
from cacheservice.rpc.connection_pool import ConnectionPool
from cacheservice.util.certificates import Certificates
from cacheservice.v1.cache_pb2 import SetRequest
from tests.certificates import Authority, settings_of
from tests.unit.frontends.resp.clients import RedisCluster, redis_cluster
from tests.unit.server.internals import pretend_stall, recognize_stall

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs POLLRDHUP")


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def _grpc_set(key: str, stream: int) -> bytes:
    message = SetRequest(key=key, value=b"v").SerializeToString()
    return _call("/cacheservice.v1.CacheService/Set", message, stream, is_last=True)


def _exchange_set(key: str, stream: int) -> bytes:
    operations = [driver.KeyOperation(set=driver.SetRequest(key=key, value=b"v"))]
    request = driver.ExchangeRequest(operations=driver.KeyOperations(operations=operations))
    path = "/cacheservice.driver.v1.DriverService/Exchange"
    return _call(path, request.SerializeToString(), stream, is_last=False)


def _call(path: str, message: bytes, stream: int, *, is_last: bool) -> bytes:
    headers = {
        ":method": "POST",
        ":scheme": "http",
        ":path": path,
        ":authority": "n1",
        "te": "trailers",
        "content-type": "application/grpc",
    }
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items())
    data = struct.pack(">BI", 0, len(message)) + message
    return _frame(1, 4, stream, block.encode()) + _frame(0, is_last, stream, data)


class Writer:
    """A client of n1 whose calls block, so that the node does not run in between."""

    def __init__(self, cluster: RedisCluster, protocol: str, tls: ssl.SSLContext | None = None) -> None:
        """With `tls`, call it in a thread."""
        self._is_redis = protocol == "redis"
        self._encode = _exchange_set if protocol == "exchange" else _grpc_set
        self._streams = count(1, 2)
        server = cluster.servers["n1"]
        self.socket = socket.create_connection(
            ("127.0.0.1", server.redis_port if self._is_redis else server.port)
        )
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_hostname="127.0.0.1")
        preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(4, 0, 0)
        self.socket.sendall(b"PING\r\n" if self._is_redis else preface)

    def set(self, key: str, *, hangs_up: bool) -> None:
        command = encode([b"SET", key.encode(), b"v"], 2)
        self.socket.sendall(command if self._is_redis else self._encode(key, next(self._streams)))
        if hangs_up:
            self.hang_up()

    def hang_up(self) -> None:
        socket.socket.shutdown(self.socket, socket.SHUT_WR)

    def send_close_notify(self) -> None:
        """Ends TLS, and leaves the socket open until the node has done so too."""
        assert isinstance(self.socket, ssl.SSLSocket)
        self.socket.setblocking(False)
        with suppress(ssl.SSLError):
            self.socket.unwrap()

    async def closed(self) -> None:
        with socket.socket(fileno=socket.dup(self.socket.fileno())) as tcp, suppress(ConnectionResetError):
            tcp.setblocking(False)
            while await asyncio.get_running_loop().sock_recv(tcp, 1_024):
                pass


@pytest.fixture
def settings() -> dict[str, Any]:
    return {}


@pytest.fixture
def tls(request: pytest.FixtureRequest, settings: dict[str, Any], tmp_path: Path) -> ssl.SSLContext | None:
    """The context of clients if the parameter is "TLS", which the nodes then use."""
    if getattr(request, "param", "") != "TLS":
        return None
    files = Authority().issue(tmp_path / "tls")
    settings.update(settings_of(files))
    return Certificates(files).client_context()


@pytest.fixture
async def cluster(settings: dict[str, Any], tls: object) -> AsyncIterator[RedisCluster]:  # noqa: ARG001
    async with redis_cluster(2, **settings) as running:
        running.node("n1").ownership.max_stall_ms = 9_000  # A busy machine causes shorter stalls.
        yield running


@pytest.fixture(params=["redis", "grpc"])
async def connect(
    request: pytest.FixtureRequest, cluster: RedisCluster
) -> AsyncIterator[Callable[[], Writer]]:
    writers: list[Writer] = []

    def opened() -> Writer:
        writers.append(Writer(cluster, request.param))
        return writers[-1]

    yield opened
    for writer in writers:
        writer.socket.close()


def _keys(cluster: RedisCluster) -> list[str]:
    """Returns keys that n1 forwards. For its own, it would first wait until its term is confirmed."""
    return [key for key in map(str, range(100)) if cluster.node("n2").ownership.is_primary(key)]


async def _until_stored(cluster: RedisCluster, key: str) -> None:
    while not cluster.node("n1").shard.holds(key):
        await asyncio.sleep(0.001)


@pytest.mark.parametrize("is_accepted", [True, False], ids=["open", "in the backlog"])
async def test_only_clients_that_still_wait_are_served_after_a_stall(
    cluster: RedisCluster, connect: Callable[[], Writer], is_accepted: bool
) -> None:
    *abandoned, awaited = _keys(cluster)[:4]
    writers = {key: connect() for key in (*abandoned, awaited)}
    earlier = dict(zip(_keys(cluster)[4:], writers.values() if is_accepted else (), strict=False))
    for key, writer in earlier.items():
        writer.set(key, hangs_up=False)
        await _until_stored(cluster, key)
    for key, writer in writers.items():
        writer.set(key, hangs_up=key != awaited)
    pretend_stall(cluster.servers["n1"])
    for key in abandoned:
        await writers[key].closed()
    await _until_stored(cluster, awaited)
    assert set(await cluster.versions()) == {*earlier, awaited}


@pytest.mark.parametrize("connect", ["redis"], indirect=True)
async def test_a_client_that_writes_and_hangs_up_once_a_stall_is_over_is_served(
    cluster: RedisCluster, connect: Callable[[], Writer]
) -> None:
    first, second, third = _keys(cluster)[:3]
    earlier = connect()
    earlier.set(first, hangs_up=False)
    pretend_stall(cluster.servers["n1"])
    await _until_stored(cluster, first)
    earlier.set(second, hangs_up=True)
    await _until_stored(cluster, second)
    connect().set(third, hangs_up=True)
    await _until_stored(cluster, third)


async def _check_only_the_next_write_is_stored(cluster: RedisCluster, tls: ssl.SSLContext | None) -> None:
    """n1 forwards both writes to n2, in their order."""
    abandoned, awaited = _keys(cluster)[:2]
    writer = await asyncio.to_thread(Writer, cluster, "grpc", tls)
    with writer.socket:
        writer.set(awaited, hangs_up=False)
        await _until_stored(cluster, awaited)
    assert not cluster.node("n2").shard.holds(abandoned)


@pytest.mark.parametrize("protocol", ["redis", "exchange"])
@pytest.mark.parametrize(
    ("tls", "end"),
    [("", Writer.hang_up), ("TLS", Writer.hang_up), ("TLS", Writer.send_close_notify)],
    indirect=["tls"],
)
async def test_a_connection_that_opens_during_a_stall_is_checked_too(
    cluster: RedisCluster,
    protocol: str,
    tls: ssl.SSLContext | None,
    end: Callable[[Writer], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop, server = asyncio.get_running_loop(), cluster.servers["n1"]
    connect, has_stalled = loop.connect_accepted_socket, asyncio.Event()

    async def stall_and_connect(factory: Any, accepted: socket.socket) -> Any:
        writer = await connecting
        if accepted.getpeername() == writer.socket.getsockname():
            writer.set(_keys(cluster)[0], hangs_up=False)
            end(writer)
            recognize_stall(server)
            has_stalled.set()
        return await connect(factory, accepted)

    connecting = asyncio.create_task(asyncio.to_thread(Writer, cluster, protocol, tls))
    with monkeypatch.context() as patch:
        patch.setattr(loop, "connect_accepted_socket", stall_and_connect)
        await has_stalled.wait()
    with (writer := await connecting).socket:
        await writer.closed()
    await _check_only_the_next_write_is_stored(cluster, tls)


@pytest.mark.parametrize("tls", ["TLS"], indirect=True)
@pytest.mark.parametrize("protocol", ["redis", "exchange"])
@pytest.mark.parametrize("stall", [pretend_stall, recognize_stall])
async def test_close_notify_ends_a_connection_as_the_end_of_its_socket_does(
    cluster: RedisCluster, protocol: str, tls: ssl.SSLContext, stall: Callable[[Any], None]
) -> None:
    abandoned, _, earlier = _keys(cluster)[:3]
    writer = await asyncio.to_thread(Writer, cluster, protocol, tls)
    with writer.socket:
        writer.set(earlier, hangs_up=False)
        await _until_stored(cluster, earlier)
        writer.set(abandoned, hangs_up=False)
        writer.send_close_notify()
        stall(cluster.servers["n1"])
        await writer.closed()
    await _check_only_the_next_write_is_stored(cluster, tls)


@pytest.mark.parametrize("tls", ["TLS"], indirect=True)
async def test_a_client_that_ends_tls_once_a_stall_is_over_is_served(
    cluster: RedisCluster, tls: ssl.SSLContext
) -> None:
    first, second, third = _keys(cluster)[:3]
    writer = await asyncio.to_thread(Writer, cluster, "redis", tls)
    with writer.socket:
        writer.set(first, hangs_up=False)
        await _until_stored(cluster, first)
        writer.set(second, hangs_up=False)
        recognize_stall(cluster.servers["n1"])
        await _until_stored(cluster, second)
        writer.set(third, hangs_up=False)
        writer.send_close_notify()
        await _until_stored(cluster, third)


@pytest.mark.parametrize("settings", [{"transport": "grpcio"}], ids=["grpcio"])
@pytest.mark.parametrize("protocol", ["grpc", "exchange"])
async def test_grpcio_begins_no_request_that_it_has_read_before_the_end_of_its_connection(
    cluster: RedisCluster, protocol: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    abandoned, has_stalled = _keys(cluster)[0], asyncio.Event()
    parse_request, writer = vars(grpcio)["parse_request"], Writer(cluster, protocol)

    def stall_and_parse(parse: Any, message: bytes) -> Any:
        if message.endswith(SetRequest(key=abandoned, value=b"v").SerializeToString()):
            writer.hang_up()
            pretend_stall(cluster.servers["n1"])
            has_stalled.set()
        return parse_request(parse, message)

    monkeypatch.setattr(stall_check, "CHECK_SECONDS", 60)
    with writer.socket, monkeypatch.context() as patch:
        patch.setattr(grpcio, "parse_request", stall_and_parse)
        writer.set(abandoned, hangs_up=False)
        await has_stalled.wait()
        await writer.closed()
    await _check_only_the_next_write_is_stored(cluster, None)


@pytest.mark.parametrize(
    ("listen", "host", "peer"),
    [
        ("127.0.0.1", "127.0.0.1", "ipv4:127.0.0.1"),
        ("::", "127.0.0.1", "ipv4:127.0.0.1"),
        ("::", "::1", "ipv6:%5B::1%5D"),
    ],
)
async def test_the_kernel_tells_which_callers_have_closed(
    listen: str, host: str, peer: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_dual = listen == "::"
    if is_dual and not _has_ipv6():
        pytest.skip("needs IPv6")
    monkeypatch.setattr(stall_check, "CHECK_SECONDS", 60)
    check = stall_check.StallCheck(pool := ConnectionPool())
    family = socket.AF_INET6 if is_dual else socket.AF_INET
    with socket.create_server((listen, 0), family=family, dualstack_ipv6=is_dual) as listening:
        check.port = listening.getsockname()[1]
        pool.stalled()
        with socket.create_connection((host, check.port)) as caller:
            name = f"{peer}:{caller.getsockname()[1]}"
            assert not await check.has_closed(name)
            with socket.create_connection((host, check.port)) as later:
                assert not await check.has_closed(f"{peer}:{later.getsockname()[1]}")
        pool.stalled()
        assert await check.has_closed(name)
        monkeypatch.setattr(stall_check, "TABLES", ())
        assert not await check.has_closed(name)


def _has_ipv6() -> bool:
    with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False
