"""A caller without a certificate or a token has only the rights of `anonymous`, on every port."""

import asyncio
import json
import ssl
from contextlib import AsyncExitStack
from pathlib import Path

import grpc
import pytest

from cacheservice.util.certificates import Certificates
from cacheservice.v1.cache_pb2 import GetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.certificates import NAME, Authority, settings_of
from tests.unit.server.serving import address_of, started
from tests.unit.server.telemetry.fetching import fetch


@pytest.mark.parametrize(("application", "may_read"), [("*", False), ("anonymous", True)])
async def test_only_a_file_that_names_them_admits_anonymous_callers(
    stack: AsyncExitStack, tmp_path: Path, application: str, may_read: bool
) -> None:
    tls, file = Authority().issue(tmp_path), tmp_path / "access.toml"
    file.write_text(f'nodes.certificates = ["{NAME}"]\napplications."{application}".read = [""]')
    server = await started(
        stack,
        "n1",
        access_file=file,
        tls_client_auth="optional",
        redis_listen="127.0.0.1:0",
        redis_placement="spread",
        http_listen="127.0.0.1:0",
        **settings_of(tls),
    )
    credentials = grpc.ssl_channel_credentials(Certificates(tls).current().ca)
    async with grpc.aio.secure_channel(address_of(server), credentials) as channel:
        code = await CacheServiceStub(channel).Get(GetRequest(key="a")).code()
        assert code.name == ("OK" if may_read else "UNAUTHENTICATED")
        check: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
            "/grpc.health.v1.Health/Check"
        )
        await check(b"")

    context = ssl.create_default_context(cafile=tls.ca)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.redis_port, ssl=context)
    writer.write(b"GET a\r\n")
    assert (await reader.readline()).startswith(b"$-1" if may_read else b"-NOAUTH")
    writer.close()
    await writer.wait_closed()

    assert (await fetch(server.http_port, "/why?key=a")).status == 403
    report = (await fetch(server.http_port, "/cluster")).text
    assert not any((json.loads(report)["shows_keys"], "hot_keys" in report, "big_keys" in report))
    assert (await fetch(server.http_port, "/healthz")).status == 200
