"""Who may do what on nodes with an access file."""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from itertools import product
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc import StatusCode

from cacheservice.client import Client, NearCache
from cacheservice.client.values.results import Lookup
from cacheservice.driver.v1 import driver_pb2
from cacheservice.errors import Overloaded, PermissionDenied, ResourceExhausted, Unauthenticated
from cacheservice.limits import MAX_BATCH
from cacheservice.membership import State
from cacheservice.node.export import exporter
from cacheservice.node.shard import events as events_module
from cacheservice.node.succession import flushes
from cacheservice.peer.v1 import peer_pb2
from cacheservice.rpc.channel import node_connector
from cacheservice.rpc.http2.calls import CallFailed
from cacheservice.server.auth import access
from cacheservice.util.certificates import Certificates, Tls
from cacheservice.v1 import cache_pb2 as pb
from cacheservice.v1 import cluster_pb2
from cacheservice.wire.status import EXCHANGE, PEER_EXCHANGE, from_call
from tests.certificates import NAME, Authority, settings_of
from tests.grpcio import open_channel
from tests.stubs import cache_stub
from tests.unit.server.auth.access import RULES, Start, authority, hashed, identity, rules, start, write
from tests.unit.server.joins import joining
from tests.unit.server.serving import address_of, settled, started
from tests.unit.server.telemetry.fetching import samples_of
from tests.waiting import until

__all__ = ["authority", "identity", "rules", "start"]


@pytest.mark.slow
async def test_batches_are_refused_by_key(start: Start, identity: Callable[[str], Tls]) -> None:
    server = await start()
    async with Client(address_of(server), tls=identity("anna.test"), timeout=20) as anna:
        await anna.set_many({"product:1": b"1", "user:1": b"2"})
    async with Client(address_of(server), tls=identity("shop.test"), timeout=20) as shop:
        found = await shop.get_many(["product:1", "user:1"], return_errors=True)
        assert found.pop("product:1") == b"1"
        assert isinstance(found["user:1"], PermissionDenied)
        with pytest.raises(PermissionDenied, match="shop may not write 'product:1'"):
            await shop.set("product:1", b"3")
        with pytest.raises(PermissionDenied, match="shop may not read 'user:1'"):
            await shop.get("user:1")
        with pytest.raises(PermissionDenied, match="shop may not write 'product:2'"):
            await shop.get_or_load("product:2", lambda _: asyncio.sleep(0, b""))
        await shop.set("cart:1", b"3")
        assert await shop.delete("cart:1")
        calls = shop.incr("product:1"), shop.incr("cart:n"), shop.lookup("user:1"), shop.lookup("product:1")
        results = await asyncio.gather(*calls, return_exceptions=True)
        assert list(map(type, results)) == [PermissionDenied, int, PermissionDenied, Lookup]
        assert [str(results[row]) for row in (0, 2)] == [
            "shop may not write 'product:1'",
            "shop may not read 'user:1'",
        ]


async def test_an_invalid_set_ends_a_lease_only_with_the_right_to_write(
    start: Start, identity: Callable[[str], Tls], stack: AsyncExitStack
) -> None:
    address = address_of(await start())
    options: Any = [("grpc.ssl_target_name_override", NAME)]
    pems = [Certificates(identity(name)).current() for name in ("anna.test", "shop.test")]
    anna, shop = [
        cache_stub(await stack.enter_async_context(open_channel(address, options, each))) for each in pems
    ]
    token = (await anna.GetOrLease(pb.GetOrLeaseRequest(key="product:1"))).lease_token
    with pytest.raises(grpc.RpcError, match="ttl_seconds"):
        await shop.Set(driver_pb2.SetRequest(key="product:1", ttl_seconds=-1, lease_token=token))
    await anna.Set(driver_pb2.SetRequest(key="product:1", value=b"v", lease_token=token))
    assert (await anna.Get(driver_pb2.GetRequest(key="product:1"))).value == b"v"


async def test_an_application_watches_what_it_may_read(start: Start, identity: Callable[[str], Tls]) -> None:
    server = await start()
    async with (
        Client(address_of(server), tls=identity("anna.test"), timeout=20) as anna,
        Client(address_of(server), tls=identity("token of web"), timeout=20) as web,
    ):
        stub = web.nodes.at(address_of(server)).driver
        watch = stub.Watch(driver_pb2.WatchRequest())
        keys: list[str] = []
        async for event in watch:
            if not keys:
                await anna.set("user:1", b"")
                await anna.set("product:1", b"")
            keys.append(event.invalidation.key)
            if any(keys):
                break
        watch.cancel()
        assert keys[-1] == "product:1"


@pytest.mark.parametrize("routing", ["direct", "proxy"])
async def test_a_near_cache_loses_its_copies_with_the_right_to_read_them(
    start: Start, identity: Callable[[str], Tls], rules: Path, routing: Any
) -> None:
    address = address_of(await start())
    tls = identity("shop.test")
    async with Client(address, routing=routing, tls=tls, timeout=20, near_cache=NearCache()) as shop:
        await shop.set("cart:1", b"1")
        while not shop.near_cache_stats.hits:
            await shop.get("cart:1")
        write(rules, RULES.replace(', "cart:"]', "]"))
        while (await shop.get_many(["cart:1"], return_errors=True))["cart:1"] == b"1":
            await asyncio.sleep(0.01)
        await until(lambda: not shop.near_cache_stats.copies)


async def test_a_near_cache_gets_no_copy_of_a_key_that_it_may_not_read(
    start: Start, identity: Callable[[str], Tls]
) -> None:
    address = address_of(await start())
    async with Client(address, tls=identity("shop.test"), timeout=20, near_cache=NearCache()) as shop:
        while not shop.near_cache_stats.hits:
            found = await shop.get_many(["user:1", "cart:1"], return_errors=True)
            assert isinstance(found["user:1"], PermissionDenied)
        assert shop.near_cache_stats.copies == 1


async def test_a_near_cache_hears_nothing_of_a_key_that_it_may_not_read(
    start: Start, identity: Callable[[str], Tls]
) -> None:
    address = address_of(await start())
    async with (
        Client(address, tls=identity("anna.test"), timeout=20) as anna,
        Client(
            address, routing="proxy", tls=identity("shop.test"), timeout=20, near_cache=NearCache()
        ) as shop,
    ):
        near: Any = shop._near
        while "cart:1" not in near.store._recent_changes:
            await shop.get_many(["user:1", "cart:1"], return_errors=True)
            await anna.set_many({"user:1": b"", "cart:1": b""})
        assert "user:1" not in near.store._recent_changes


async def test_one_application_leaves_places_for_other_watchers(
    start: Start, identity: Callable[[str], Tls], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events_module, "MAX_WATCHER_BYTES", events_module.WATCHER_BYTES * 15 // 4)
    address = address_of(await start())
    async with (
        Client(address, tls=identity("shop.test"), timeout=20) as shop,
        Client(address, tls=identity("token of web"), timeout=20) as web,
    ):
        watches = [shop.nodes.at(address).driver.Watch(driver_pb2.WatchRequest()) for _ in range(3)]
        events = [await anext(aiter(watch)) for watch in watches[:2]]
        with pytest.raises(CallFailed, match="shop has used up its share of this node's memory for watchers"):
            await anext(aiter(watches[2]))
        watches.append(web.nodes.at(address).driver.Watch(driver_pb2.WatchRequest()))
        events.append(await anext(aiter(watches[3])))
        watches.pop(0).cancel()
        while True:
            watches.append(shop.nodes.at(address).driver.Watch(driver_pb2.WatchRequest()))
            with suppress(CallFailed):
                events.append(await anext(aiter(watches[-1])))
                break
        assert len(events) == 4
        for watch in watches:
            watch.cancel()


@pytest.mark.slow
async def test_a_watch_of_all_nodes_is_charged_to_its_caller_on_each(
    start: Start, identity: Callable[[str], Tls]
) -> None:
    """An application cannot have another one charged."""
    one = await start(node_id="n1")
    two = await start(node_id="n2", seeds=(address_of(one),), http_listen="127.0.0.1:0")
    await settled(one, two)
    here, there = (server._access.budgets.by_resource["watchers"].held for server in (one, two))
    async with Client(address_of(one), tls=identity("shop.test"), timeout=20) as shop:
        watch = shop.nodes.at(address_of(one)).driver.Watch(driver_pb2.WatchRequest(caller="web"))
        await anext(aiter(watch))
        await until(lambda: there)
        assert here == there == {"shop": events_module.WATCHER_BYTES}
        samples = await samples_of(two.http_port)
        assert (
            samples.of("cacheservice_shared_usage_bytes", resource="watchers", caller="shop") == there["shop"]
        )
        watch.cancel()
        await until(lambda: not (here or there))


@pytest.mark.slow
async def test_an_application_takes_only_its_own_flushes_and_exports_on_any_node(
    start: Start, identity: Callable[[str], Tls], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exporter, "MAX_EXPORTS", 1)
    monkeypatch.setattr(exporter, "IDLE_MS", 60_000)
    monkeypatch.setattr(flushes, "MAX_FLUSHES", 2)
    one = await start(node_id="n1")
    two = await start(node_id="n2", seeds=(address_of(one),))
    await settled(one, two)
    async with (
        Client(address_of(one), tls=identity("shop.test"), timeout=20) as shop,
        Client(address_of(one), tls=identity("anna.test"), timeout=20) as anna,
    ):
        await shop.invalidate_tag("product:1", over=3_600)
        with pytest.raises(ResourceExhausted, match="of which shop may have"):
            await shop.invalidate_tag("product:2", over=3_600)
        for number in (2, 3):
            await anna.invalidate_tag(f"product:{number}", over=3_600)

        await anna.set_many({f"cart:{number}": b"" for number in range(50)})
        for cache, server in product((shop, anna), (one, two)):  # One of the nodes forwards the page.
            request = pb.ScanRequest(prefix="cart:", page_size=1)
            await cache.nodes.at(address_of(server)).driver.Scan(request)
        indexes = [name.account for server in (one, two) for name in server._node.exporter._indexes]
        assert sorted(indexes) == ["", "shop"]


async def test_tombstones_are_charged_by_the_rules_in_force(
    start: Start, identity: Callable[[str], Tls], rules: Path
) -> None:
    server = await start()
    budgets = server._access.budgets
    async with Client(address_of(server), tls=identity("shop.test"), timeout=20) as shop:
        await shop.delete("cart:1")
        write(rules, RULES + 'write = ["cart:"]\n')
        await until(lambda: budgets.accounts.of("cart:") != "shop")
        await shop.delete("cart:2")
    assert list(budgets.by_resource["tombstones"].held) == ["shop", "shop+web"]
    write(
        rules, RULES.replace("write =", 'max_memory = "8MiB"\nwrite =') + 'invalidate = ["cart:", "cart:a"]\n'
    )
    await until(lambda: budgets.accounts.table_limits == {"shop": 2 << 20})
    assert budgets.accounts.of("cart:") == budgets.accounts.of("cart:a") == "shop"


async def test_a_watcher_does_not_learn_names_of_tags_that_it_may_not_read(
    start: Start, identity: Callable[[str], Tls]
) -> None:
    server = await start()
    async with (
        Client(address_of(server), tls=identity("anna.test"), timeout=20) as anna,
        Client(address_of(server), tls=identity("token of web"), timeout=20) as web,
    ):
        watch = web.nodes.at(address_of(server)).driver.Watch(driver_pb2.WatchRequest())
        tags: list[str] = []
        async for event in watch:
            if event.HasField("heartbeat") and not tags:
                await anna.invalidate_tag("user:1", "product:1")
            if event.invalidation.HasField("tag"):
                tags.append(event.invalidation.tag)
            if len(tags) == 2:
                break
        watch.cancel()
        assert tags == ["", "product:1"]


@pytest.mark.slow
async def test_streams_end_with_the_rights_to_them(
    start: Start, identity: Callable[[str], Tls], rules: Path
) -> None:
    server = await start()
    address = address_of(server)

    async def end_of(responses: Any) -> str:
        try:
            await anext(responses)
            begun.release()
            async for _ in responses:
                pass
        except CallFailed as failure:
            return str(failure)
        return "it ended by itself"

    begun = asyncio.Semaphore(0)
    other = NAME.replace("cache", "other")
    write(rules, RULES.replace(f'"{NAME}"', f'"{NAME}", "{other}"'))
    await until(lambda: other in server._access._file.rules._by_name)  # type: ignore[union-attr]
    async with (
        Client(address, tls=identity("shop.test"), timeout=20) as shop,
        Client(address, tls=identity("token of web"), timeout=20) as web,
    ):
        ends = [
            asyncio.create_task(end_of(shop.nodes.at(address).driver.Watch(driver_pb2.WatchRequest()))),
            asyncio.create_task(end_of(web.nodes.at(address).driver.Watch(driver_pb2.WatchRequest()))),
            asyncio.create_task(
                end_of(web.nodes.at(address).cluster.WatchTopology(cluster_pb2.WatchTopologyRequest()))
            ),
        ]
        connector = node_connector(1_000_000, Certificates(identity(other)))
        peer = await connector.open(address, PEER_EXCHANGE, lambda _: begun.release(), lambda: None, 20)
        peer.stream.send(peer_pb2.PeerServiceExchangeRequest(request_id=1).SerializeToString())
        for _ in range(4):
            await begun.acquire()
        less = RULES.replace('read = ["product:", "cart:"]', 'read = ["cart:"]')
        write(rules, less.replace(hashed("of web"), hashed("another")))
        async with asyncio.timeout(20):
            assert "the rights of shop have changed" in await ends[0]
            assert "does not know this token" in await ends[1]
            assert "does not know this token" in await ends[2]
            with pytest.raises(CallFailed, match="which it does not know"):
                await peer.ended


async def test_batches_that_are_too_large_are_not_judged_by_key(
    start: Start, identity: Callable[[str], Tls]
) -> None:
    server = await start()
    answers: asyncio.Queue[bytes] = asyncio.Queue()
    connector = node_connector(1_000_000, Certificates(identity("shop.test")))
    call = await connector.open(address_of(server), EXCHANGE, answers.put_nowait, lambda: None, 20)
    keys = ["user:1"] * (MAX_BATCH + 1)
    for batch in (
        {"get": driver_pb2.GetColumns(keys=keys)},
        {"delete": driver_pb2.DeleteColumns(keys=keys)},
        {},
    ):
        call.stream.send(driver_pb2.ExchangeRequest(**batch).SerializeToString())
        async with asyncio.timeout(20):
            answer = driver_pb2.ExchangeResponse.FromString(await answers.get())
        assert answer.refused.code == StatusCode.INVALID_ARGUMENT.value[0]
    await call.close()
    assert not server._access.refused


@pytest.mark.slow
async def test_forged_page_tokens_do_not_keep_the_node_busy(
    start: Start, identity: Callable[[str], Tls]
) -> None:
    server = await start()
    async with Client(address_of(server), tls=identity("token of web"), timeout=20) as web:
        for names in ("a" * 30 + "!", "a," * 10_000_000):
            request = pb.ScanRequest(prefix="product:", page_token=f"1:a::{names}")
            with pytest.raises(CallFailed, match="page_token"):
                await web.nodes.at(address_of(server)).driver.Scan(request, timeout=20)


@pytest.mark.slow
async def test_new_rules_and_new_tokens_cost_no_calls(
    start: Start, identity: Callable[[str], Tls], rules: Path
) -> None:
    server = await start()
    tls = identity("token of web")
    file = server._access._file
    assert file is not None
    calls = 0

    async def read(cache: Client[bytes]) -> None:
        nonlocal calls
        while True:
            await cache.get("product:1")
            await cache.lookup("product:1")
            calls += 1

    async with Client(address_of(server), tls=tls, timeout=20) as cache:
        reading = asyncio.create_task(read(cache))
        both = RULES.replace('["' + hashed("of web"), f'["{hashed("newer")}", "{hashed("of web")}')
        for text, token in ((both, "newer"), (RULES.replace(hashed("of web"), hashed("newer")), "newer")):
            old = file.rules
            write(rules, text)
            await until(lambda old=old: file.rules is not old)  # type: ignore[misc]
            write(tls.token, token)
            before = calls
            await until(lambda before=before: calls > before + 20 or reading.done())  # type: ignore[misc]
        assert not reading.done()
        reading.cancel()
        last = file.rules
        write(rules, RULES)
        await until(lambda: file.rules is not last)
        with pytest.raises(Unauthenticated, match="does not know this token"):
            await cache.get("product:1")


async def read_once(cache: Client, key: str) -> None:
    """`Client.get` would repeat a refused read until its timeout."""
    try:
        await cache.nodes.at(cache.nodes.addresses[0]).driver.Get(driver_pb2.GetRequest(key=key))
    except CallFailed as failure:
        raise from_call(*failure.status) from None


@pytest.fixture
def no_refill(monkeypatch: pytest.MonkeyPatch) -> None:
    """What a caller has used of its rate does not come back."""
    monkeypatch.setattr(access, "monotonic", lambda: 1.0)


@pytest.mark.usefixtures("no_refill")
async def test_an_application_has_its_rate(
    start: Start, identity: Callable[[str], Tls], rules: Path, caplog: pytest.LogCaptureFixture
) -> None:
    write(rules, RULES + "requests_per_second = 10\n")
    server = await start()
    async with Client(address_of(server), tls=identity("token of web"), timeout=20) as cache:
        assert await cache.get_many([f"product:{number}" for number in range(20)]) == {}
        with pytest.raises(Overloaded, match="web may make 10 requests a second") as refused:
            await read_once(cache, "product:1")
        assert int(refused.value.metadata["retry_after_ms"]) == 1_001
    await until(lambda: "of web" in caplog.text)
    assert "of web, which has reached its requests_per_second" in caplog.text


async def test_counters_of_callers_begin_at_zero(start: Start) -> None:
    """Prometheus sees no increase in the first value of a series, so it would miss the first refusals."""
    samples = await samples_of((await start(http_listen="127.0.0.1:0")).http_port)
    for name, callers in (("refused", ("anna", "shop", "web", "unknown callers")), ("evictions", ("shop",))):
        for caller in callers:
            labels = frozenset({("cacheservice_caller", caller)})
            assert samples[f"cacheservice_caller_{name}_total", labels] == 0


@pytest.mark.slow
async def test_an_application_has_its_memory(
    start: Start, identity: Callable[[str], Tls], rules: Path
) -> None:
    server = await start(http_listen="127.0.0.1:0")
    async with Client(address_of(server), tls=identity("anna.test"), timeout=20) as anna:
        await anna.set("user:1", bytes(100_000))
    async with Client(address_of(server), tls=identity("shop.test"), timeout=20) as shop:
        await shop.set_many({f"cart:{number}": bytes(10_000) for number in range(10)})
        with pytest.raises(PermissionDenied):
            await shop.set("elsewhere:1", b"")
    write(rules, RULES.replace("write =", 'max_memory = "25kB"\nwrite ='))
    await until(lambda: server._access.evicted)
    assert set(server._node.shard.store) == {"user:1", "cart:8", "cart:9"}
    samples = await samples_of(server.http_port)
    assert samples.of("cacheservice_caller_evictions_total", caller="shop") == 8
    assert samples.of("cacheservice_caller_refused_total", caller="shop") == 1


@pytest.mark.usefixtures("no_refill")
async def test_a_scan_counts_each_entry_that_it_lists(
    start: Start, identity: Callable[[str], Tls], rules: Path
) -> None:
    write(rules, RULES + "requests_per_second = 10\n")
    server = await start()
    async with Client(address_of(server), tls=identity("anna.test"), timeout=20) as anna:
        await anna.set_many({f"product:{number}": b"" for number in range(30)})
    async with Client(address_of(server), tls=identity("token of web"), timeout=20) as web:
        assert len([entry async for entry in web.scan("product:")]) == 30
        with pytest.raises(Overloaded, match="web may make 10 requests a second"):
            await read_once(web, "product:1")


async def test_a_scan_by_tag_needs_the_right_to_invalidate_and_lists_only_readable_keys(start, identity):
    server, request = await start(), pb.ScanRequest(patterns=[""], tags=["product:all"])
    async with Client(address_of(server), tls=identity("anna.test"), timeout=20) as anna:
        for key in ("product:1", "salary:1"):
            await anna.set(key, b"", tags=["product:all"])
    async with Client(address_of(server), tls=identity("shop.test"), timeout=20) as shop:
        assert [entry.key for entry in (await shop.scan_page(request)).entries] == ["product:1"]
    async with Client(address_of(server), tls=identity("token of web"), timeout=20) as web:
        with pytest.raises(PermissionDenied):
            await web.scan_page(request)


async def test_a_page_of_an_export_stays_within_the_rate(
    start: Start, identity: Callable[[str], Tls], rules: Path
) -> None:
    write(rules, RULES + "requests_per_second = 20\n")
    server = await start()
    async with Client(address_of(server), tls=identity("anna.test"), timeout=20) as anna:
        await anna.set_many({f"product:{number}": b"" for number in range(300)})
    async with Client(address_of(server), tls=identity("token of web"), timeout=20) as web:
        export = web.export("product:", ["key"])
        assert max([(await anext(export)).rows for _ in range(2)]) <= 20


async def test_refused_calls_are_logged_without_keys(
    start: Start, identity: Callable[[str], Tls], caplog: pytest.LogCaptureFixture
) -> None:
    server = await start()
    async with Client(address_of(server), tls=identity("shop.test"), timeout=20) as shop:
        for _ in range(3):
            with pytest.raises(PermissionDenied):
                await shop.get("user:1")
    await until(lambda: "of shop" in caplog.text)
    assert "user:1" not in caplog.text
    assert server._access.refused == {"shop": 3}


@pytest.mark.slow
async def test_nodes_work_together_if_the_file_names_them(
    start: Start, identity: Callable[[str], Tls], authority: Authority, tmp_path: Path, stack: AsyncExitStack
) -> None:
    one = await start(node_id="n1")
    two = await start(node_id="n2", seeds=(address_of(one),))
    async with Client(address_of(two), tls=identity("shop.test"), timeout=20) as shop:
        for number in range(20):
            assert (await shop.set(f"cart:{number}", b"")).replicas == 2
    other = settings_of(authority.issue(tmp_path / "other", "other.test", "127.0.0.1"))
    server, joins = await joining(stack, node_id="n3", seeds=(address_of(one),), **other)
    await until(lambda: "put a name of each node's certificate under [nodes]" in server._health.reason)
    assert not joins.done()


async def test_nodes_do_not_call_applications_at_the_address_of_a_node(
    authority: Authority, tmp_path: Path, stack: AsyncExitStack, rules: Path
) -> None:
    other = settings_of(authority.issue(tmp_path / "other", "shop.test", "127.0.0.1"))
    impostor = await started(stack, node_id="n2", **other)
    own = settings_of(authority.issue(tmp_path / "node"))
    server, joins = await joining(
        stack, node_id="n1", access_file=rules, seeds=(address_of(impostor),), **own
    )
    await until(lambda: "shop.test, 127.0.0.1, which does not belong to" in server._health.reason)
    assert not joins.done()
    assert len(impostor._gossip.members) == 1


@pytest.mark.slow
async def test_a_mistake_under_nodes_does_not_split_the_cluster(
    start: Start, identity: Callable[[str], Tls], rules: Path, caplog: pytest.LogCaptureFixture
) -> None:
    one = await start(node_id="n1")
    await start(node_id="n2", seeds=(address_of(one),))
    write(rules, RULES.replace(f'"{NAME}"', '"mistyped.test"'))
    await until(lambda: caplog.text.count("keeping the previous rules") == 2)
    async with Client(address_of(one), tls=identity("shop.test"), timeout=20) as shop:
        for number in range(20):
            assert (await shop.set(f"cart:{number}", b"")).replicas == 2


@pytest.mark.slow
async def test_a_node_that_is_none_any_longer_gets_no_entries(
    start: Start, authority: Authority, tmp_path: Path, rules: Path
) -> None:
    write(rules, RULES.replace(f'"{NAME}"', f'"{NAME}", "other.test"'))
    other = settings_of(authority.issue(tmp_path / "other", "other.test", "127.0.0.1"))
    one = await start(node_id="n1")
    await start(node_id="n2", seeds=(address_of(one),), **other)
    await until(lambda: len(one._gossip.members) == 2)
    accepted = one._channels._opener._accepted
    await until(lambda: accepted)
    write(rules, RULES)
    await until(lambda: not accepted)
    await until(lambda: one._gossip.members[1].state is not State.ALIVE)
