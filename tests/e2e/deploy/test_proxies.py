"""The configurations of deploy/proxies for the programs that Debian has, in front of real nodes."""

import asyncio
import re

import grpc
import pytest

from cacheservice.testing import LocalCluster, free_port
from cacheservice.v1.cache_pb2 import GetRequest, SetRequest
from cacheservice.v1.cache_pb2_grpc import CacheServiceStub
from tests.documents import ROOT
from tests.programs import installed

AROUND_NGINX = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    include nginx.conf;
}
"""


def haproxy(folder):
    return [installed("haproxy"), "-db", "-f", folder / "haproxy.cfg"]


def nginx(folder):
    (folder / "main.conf").write_text(AROUND_NGINX)
    return [installed("nginx", "nginx-light"), "-p", folder, "-c", "main.conf", "-e", "stderr"]


@pytest.mark.parametrize(("name", "command"), [("haproxy.cfg", haproxy), ("nginx.conf", nginx)])
async def test_a_stub_goes_on_when_a_node_has_stopped(stack, tmp_path, name, command):
    cluster = await stack.enter_async_context(LocalCluster(3))
    front, nodes = f"127.0.0.1:{free_port()}", iter(cluster.addresses)
    text = (ROOT / "deploy/proxies" / name).read_text()
    text = re.sub(r"10\.0\.0\.\d:7700", lambda _: next(nodes), text)
    (tmp_path / name).write_text(re.sub(r"(bind|listen) :?7700", rf"\1 {front}", text))
    process = await asyncio.create_subprocess_exec(*command(tmp_path))
    stack.push_async_callback(process.wait)
    stack.callback(process.kill)
    channel = await stack.enter_async_context(grpc.aio.insecure_channel(front))
    await channel.channel_ready()
    stub = CacheServiceStub(channel)
    # The larger value exceeds a window of HTTP/2.
    values = {f"page:{number}": bytes([number]) * (500_000 if number % 2 else 10) for number in range(12)}

    for key, value in values.items():
        await stub.Set(SetRequest(key=key, value=value), timeout=30)
    await cluster.remove("n2")

    assert {key: (await stub.Get(GetRequest(key=key), timeout=30)).value for key in values} == values
