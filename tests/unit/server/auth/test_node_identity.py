"""A node with a certificate of its own is that member and no other."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from cacheservice.client import Client
from cacheservice.errors import NodeIdMismatch
from cacheservice.node.cluster.transport import PeerUnreachable
from cacheservice.peer.v1 import peer_pb2
from cacheservice.rpc.channel import node_connector
from cacheservice.rpc.http2.calls import ConnectFailed
from cacheservice.server.auth.rules import Rules
from cacheservice.server.peers.requests import PeerHeaders
from cacheservice.util.certificates import Certificates, Tls
from cacheservice.wire.flat import PEER_GET, FlatPeerRequest
from cacheservice.wire.status import PEER_EXCHANGE
from tests.certificates import NAME, Authority, settings_of
from tests.unit.server.auth.access import RULES, Start, authority, identity, rules, start, write
from tests.unit.server.joins import joining
from tests.unit.server.serving import address_of, started
from tests.waiting import until

__all__ = ["authority", "identity", "rules", "start"]

TIED = RULES.replace(f'"{NAME}"', '"{node_id}.nodes.test"')
FilesOf = Callable[[str], dict[str, Any]]


@pytest.fixture
def files_of(authority: Authority, tmp_path: Path, rules: Path) -> FilesOf:
    """The settings for a certificate of that node."""
    write(rules, TIED)
    return lambda name: settings_of(authority.issue(tmp_path / name, NAME, f"{name}.nodes.test", "127.0.0.1"))


@pytest.mark.parametrize(
    ("names", "may_be"),
    [
        (["shared"], {"n1", "n1-w0", "n10", "n2", ""}),
        (["spiffe://a.b/n1"], {"n1", "n1-w0"}),
        (["shared", "spiffe://a.b/n1"], {"n1", "n1-w0"}),
        (["shared", "spiffe://a.b/n2"], set()),
        (["spiffe://axb/n1", "spiffe://a.b/n1/more", "spiffe://a.b/{node_id}"], set()),
    ],
)
def test_a_certificate_stands_only_for_matching_unrevoked_node_ids(
    names: list[str], may_be: set[str]
) -> None:
    read = Rules(
        '[nodes]\ncertificates = ["shared", "spiffe://a.b/{node_id}"]\nrevoked = ["spiffe://a.b/n2"]'
    )
    assert {each for each in ("n1", "n1-w0", "n10", "n2", "") if read.is_node(names, each)} == may_be
    assert read.is_node(names, None) == bool(may_be)


@pytest.mark.parametrize(
    ("name", "words"),
    [("{node_id}.test", "stands for both"), ("{node_id}", "must be a name"), ("{id}.x", "must be a name")],
)
def test_names_that_would_make_others_nodes_are_refused(name: str, words: str) -> None:
    with pytest.raises(ValueError, match=words):
        Rules(RULES.replace(NAME, name))


async def test_a_node_cannot_join_as_another(start: Start, files_of: FilesOf, stack: AsyncExitStack) -> None:
    one = await start(node_id="n1", **files_of("n1"))
    other, _ = await joining(stack, node_id="n2", seeds=(address_of(one),), **files_of("n3"))
    await until(lambda: "certificate for node n3, not for 'n2'" in other._gossip.describe_seed_errors())
    assert len(one._gossip.members) == 1


@pytest.mark.slow
async def test_a_node_cannot_answer_as_another(files_of: FilesOf, stack: AsyncExitStack, rules: Path) -> None:
    impostor = address_of(await started(stack, node_id="n2", **files_of("n3")))
    one, _ = await joining(stack, node_id="n1", access_file=rules, seeds=(impostor,), **files_of("n1"))
    await until(lambda: "but answers as node 'n2'" in one._gossip.describe_seed_errors())
    assert len(one._gossip.members) == 1


async def test_a_node_cannot_answer_without_an_id(
    files_of: FilesOf, stack: AsyncExitStack, rules: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    impostor = await started(stack, node_id="n2", **files_of("n2"))
    monkeypatch.setattr(impostor._gossip, "receive", lambda _: peer_pb2.GossipResponse())
    seeds = (address_of(impostor),)
    one, _ = await joining(stack, node_id="n1", access_file=rules, seeds=seeds, **files_of("n1"))
    await until(lambda: "but answers as node ''" in one._gossip.describe_seed_errors())


async def test_a_false_address_gets_nothing(start: Start, files_of: FilesOf, stack: AsyncExitStack) -> None:
    impostor = address_of(await started(stack, node_id="n2", **files_of("n3")))
    one = await start(node_id="n1", **files_of("n1"))

    async def gossip() -> None:
        async with one._channels.for_gossip(impostor, keep=False) as channel:
            await one._gossip._call(channel, peer_pb2.GossipRequest(to_node="n2"))

    async def request() -> None:
        one._transport.set_addresses({"n2": impostor})
        await one._transport.next_version("n2", timeout_ms=20_000)

    for ask in (gossip, request):
        with pytest.raises((NodeIdMismatch, PeerUnreachable, ConnectFailed), match=r"n3\.nodes\.test"):
            await ask()


async def test_a_node_cannot_ask_as_another(
    start: Start, files_of: FilesOf, identity: Callable[[str], Tls]
) -> None:
    one = await start(node_id="n1", **files_of("n1"))
    answers: asyncio.Queue[bytes] = asyncio.Queue()
    connector = node_connector(1_000_000, Certificates(identity("n3.nodes.test")))
    call = await connector.open(address_of(one), PEER_EXCHANGE, answers.put_nowait, lambda: None, 20)
    for kind in one._peer._exchange.calls:
        for sender in ("n3", "n2", ""):
            request = PeerHeaders("another", sender).envelope("n1")
            getattr(request, kind).SetInParent()
            call.stream.send(request.SerializeToString())
            answer = peer_pb2.PeerServiceExchangeResponse.FromString(await answers.get())
            assert ("certificate for node n3" in answer.error.message) == (sender != "n3")
    for sender in ("n3", "n2", "n2", ""):
        flat = FlatPeerRequest(PEER_GET, "k")
        flat.header = PeerHeaders("cacheservice", sender).serialized("n1", "")
        call.stream.send(flat.serialize())
        answer = peer_pb2.PeerServiceExchangeResponse.FromString(await answers.get())
        assert ("certificate for node n3" in answer.error.message) == (sender != "n3")
    old = peer_pb2.PeerServiceExchangeRequest(held=peer_pb2.HeldRequest())
    call.stream.send(old.SerializeToString())
    assert "protocol" in peer_pb2.PeerServiceExchangeResponse.FromString(await answers.get()).error.message
    await call.close()


@pytest.mark.slow
async def test_certificates_and_rights_change_without_failed_calls(
    start: Start, files_of: FilesOf, identity: Callable[[str], Tls], rules: Path
) -> None:
    write(rules, RULES)
    one = await start(node_id="n1", **files_of("n1"))
    two = await start(node_id="n2", seeds=(address_of(one),), **files_of("n2"))
    calls, ends = 0, False

    async def use(cache: Client[bytes]) -> None:
        nonlocal calls
        while not ends:
            await cache.set(f"cart:{calls % 20}", b"")
            calls += 1

    async with (
        Client(address_of(one), tls=identity("shop.test"), timeout=60) as shop,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(use(shop))
        await until(lambda: calls)
        files_of("n1")
        files_of("n2")
        renewed = identity("shop.test")
        write(rules, TIED.replace('write = ["cart:"]', 'write = ["cart:", "order:"]'))
        await until(lambda: one._access._binds_node_ids and two._access._binds_node_ids)
        before = calls
        async with Client(address_of(two), tls=renewed, timeout=60) as later:
            await later.set("order:1", b"")
        await until(lambda: calls > before + 20)
        ends = True
    assert not one._access.refused + two._access.refused
