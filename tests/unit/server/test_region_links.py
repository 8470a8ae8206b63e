"""The link between regions: its bounds, its credentials, and what operators see of it."""

import asyncio
import re
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from zstandard import ZstdCompressor, compress

from cacheservice import Client
from cacheservice.errors import InvalidArgument, Overloaded, Unauthenticated
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.node.regions.messages import Action, Request
from cacheservice.rpc.server import MemoryBudget
from cacheservice.server.app import NodeServer
from cacheservice.server.regions.payloads import Payloads
from cacheservice.testing.relay import Relay
from cacheservice.v1.cache_pb2 import SetRequest
from tests.certificates import NAME, Authority, settings_of
from tests.unit.server.auth.access import hashed
from tests.unit.server.serving import address_of, started
from tests.unit.server.telemetry.fetching import samples_of

GUIDE = (Path(__file__).resolve().parents[3] / "docs/operations/monitoring.md").read_text()
MESSAGE = SetRequest(key="k", value=bytes(400))


def unpack(payloads: Payloads, payload: bytes) -> SetRequest:
    with payloads.unpacked(payload, SetRequest) as message:
        return message


@pytest.mark.parametrize(
    ("payload", "words"),
    [
        (compress(bytes(1_001)), "at most 1000 bytes"),
        (ZstdCompressor(write_content_size=False).compress(b"x"), "no stated size"),
        (compress(b"\xff"), "a compressed SetRequest"),
        (b"", "a compressed SetRequest"),
    ],
    ids=["large", "unsized", "no message", "empty"],
)
def test_a_bad_payload_is_refused(payload: bytes, words: str) -> None:
    with pytest.raises(InvalidArgument, match=words):
        unpack(Payloads(1_000, MemoryBudget()), payload)


@given(st.data())
def test_a_truncated_payload_is_refused(data: st.DataObject) -> None:
    payloads = Payloads(1_000, MemoryBudget())
    payload = payloads.pack(MESSAGE)
    with pytest.raises(InvalidArgument):
        unpack(payloads, payload[: data.draw(st.integers(0, len(payload) - 1))])


def test_the_decompressed_size_counts_towards_the_budget() -> None:
    budget = MemoryBudget(1_000)
    payloads = Payloads(1_000, budget)
    payload = payloads.pack(MESSAGE)
    with pytest.raises(Overloaded), payloads.unpacked(payload, SetRequest):
        unpack(payloads, payload)
    assert (unpack(payloads, payload), budget.used) == (MESSAGE, 0)


async def region(
    stack: AsyncExitStack, name: str, peer: str, port: int = 1, link: Any = (), **settings: Any
) -> NodeServer:
    regions = {peer: {"address": f"127.0.0.1:{port}", **dict(link)}}
    return await started(stack, region=name, regions=regions, **settings)


@pytest.mark.usefixtures("transport")
async def test_after_a_refusal_the_balancer_may_choose_another_node(stack: AsyncExitStack) -> None:
    balancer = await Relay.start((await region(stack, "ap", "eu")).port, stack)
    links = (await region(stack, "eu", "us", balancer.port))._links
    with pytest.raises(PeerUnreachable, match="region = 'ap', not 'us'"):
        await links.call("us", Request(Action.DELIVER, "eu"), timeout_ms=10_000)
    balancer.to = (await region(stack, "us", "eu")).port
    await links.call("us", Request(Action.DELIVER, "eu"), timeout_ms=10_000)
    for request, field in (Request(Action.DELIVER, "ap"), "region"), (Request(Action.FILL, "eu"), "action"):
        with pytest.raises(PeerUnreachable, match=f"{field} must be"):
            await links.call("us", request, timeout_ms=10_000)


async def test_an_old_connection_serves_until_its_successor_is_open(
    stack: AsyncExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    balancer = await Relay.start((await region(stack, "us", "eu")).port, stack)
    links = (await region(stack, "eu", "us", balancer.port))._links

    async def call(times: int) -> None:
        for _ in range(times):
            await links.call("us", Request(Action.DELIVER, "eu"), timeout_ms=10_000)

    await call(1)
    monkeypatch.setattr("cacheservice.server.regions.links.RENEWAL_SECONDS", 0.0)
    balancer.to = 1
    await call(20)
    balancer.to = (await region(stack, "ap", "eu")).port
    with pytest.raises(PeerUnreachable, match="region = 'ap'"):
        await call(1_000)


@pytest.mark.slow
@pytest.mark.usefixtures("transport")
async def test_a_value_reaches_a_region_with_a_ca_of_its_own(stack: AsyncExitStack, tmp_path: Path) -> None:
    ours, theirs = Authority(), Authority()
    eu_tls, us_tls = ours.issue(tmp_path / "eu"), theirs.issue(tmp_path / "us")
    rules, token = tmp_path / "access.toml", tmp_path / "token"
    rules.write_text(f'[nodes]\ncertificates = ["{NAME}"]\n[regions.eu]\ntokens = ["{hashed("secret")}"]')
    token.write_text("secret")
    to_us = settings_of(theirs.issue(tmp_path / "to-us", "eu.test")) | {"token_file": token}
    to_eu = settings_of(ours.issue(tmp_path / "to-eu", "us.test"))
    back = await Relay.start(1, stack)
    us = await region(
        stack, "us", "eu", back.port, to_eu, regions_default="copy", access_file=rules, **settings_of(us_tls)
    )
    eu = await region(
        stack,
        "eu",
        "us",
        us.port,
        to_us,
        regions_default="copy",
        http_listen="127.0.0.1:0",
        **settings_of(eu_tls),
    )
    back.to = eu.port

    value = Random(0).randbytes(2 << 20)
    async with (
        Client(address_of(eu), tls=eu_tls, timeout=20) as here,
        Client(address_of(us), tls=us_tls, timeout=20) as there,
        asyncio.timeout(30),
    ):
        await here.set("k", value)
        while await there.get("k") != value:
            await asyncio.sleep(0.02)

    with pytest.raises(Unauthenticated):  # As for AUTH at the Redis port.
        us._gateway.authenticate((), "Bearer secret", "")
    served = {name for name in (await samples_of(eu.http_port)).labels if "_region_" in name}
    assert served == set(re.findall(r"^cacheservice_region_\w+", GUIDE, re.MULTILINE))
