"""The page about the cluster: its report, and how a browser shows it."""

import asyncio
import json
import os
import re
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from time import monotonic
from typing import Any

import pytest
from playwright.async_api import Page, expect

from cacheservice.client import Client
from cacheservice.explain.uncached import REASONS
from cacheservice.resp.scripting import DISABLED
from cacheservice.server.app import NodeServer
from cacheservice.telemetry.latency import CallWaits
from cacheservice.testing import LocalCluster, NodeProcess, free_port
from cacheservice.v1 import cache_pb2 as pb
from tests.e2e.monitoring.conftest import WAIT_MS
from tests.e2e.processes import wait_settled
from tests.unit.server.serving import address_of, settled, started
from tests.unit.server.telemetry.fetching import fetch
from tests.unit.server.telemetry.stale import VERIFIED, find_stale
from tests.unit.server.uncached import report_of as uncached
from tests.unit.server.uncached import send

RED = "rgb(180, 35, 24)"
HOSTILE = "<img src=x onerror=document.title='hurt'>"


async def cluster(stack: AsyncExitStack, **settings: str) -> list[NodeServer]:
    """Two nodes with some entries, whose loading took half a second each."""
    settings["cluster_id"] = "shop-cache"
    first = await started(stack, node_id="n1", http_listen="127.0.0.1:0", **settings)
    second = await started(stack, node_id="n2", seeds=(address_of(first),), zone="z2", **settings)
    await settled(first, second)
    async with Client(address_of(first), timeout=20, routing="proxy") as cache:
        await cache.set_many({f"user:{number}": bytes(100 * number) for number in range(20)})
        calls = cache.nodes.at(address_of(first)).cache
        for name in ("shop:1", "shop:2", HOSTILE + ":1"):
            await calls.Set(pb.SetRequest(key=name, value=bytes(5_000), load_seconds=0.5))
            for _ in range(4):
                await calls.Get(pb.GetRequest(key=name))
    return [first, second]


@pytest.fixture(autouse=True)
def _always_fresh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.server.telemetry.cluster_report.FRESH_SECONDS", 0)


async def report_of(node: NodeServer) -> dict[str, Any]:
    answer = await fetch(node.http_port, "/cluster")
    assert (answer.status, answer.content_type) == (200, "application/json")
    found: dict[str, Any] = json.loads(answer.text)
    return found


async def open_paused(page: Page, node: NodeServer) -> None:
    """Opens the page with its clock stopped. Only its first figures are those since the nodes started."""
    await page.clock.install(time=0)
    await page.clock.pause_at(86_400)
    await page.goto(f"http://127.0.0.1:{node.http_port}/")


async def test_the_report_has_what_all_nodes_say_and_no_keys(stack: AsyncExitStack) -> None:
    first, second = await cluster(stack)
    report = await report_of(first)
    assert [member["node_id"] for member in report["members"]] == ["n1", "n2"]
    assert [member["state"] for member in report["members"]] == ["alive", "alive"]
    assert sum(member["share"] for member in report["members"]) == pytest.approx(1)
    assert all(int(member["stats"]["entries"]) == 23 for member in report["members"])
    assert not report["shows_keys"]
    assert "shop:1" not in json.dumps(report)
    await second.stop()
    async with asyncio.timeout(WAIT_MS / 1_000):
        while (gone := (await report_of(first))["members"][1])["state"] != "left":
            pass
    assert "stats" not in gone


@pytest.mark.parametrize("http_keys", ["hidden", "shown"])
async def test_ids_are_namespaces_only_where_keys_are_shown(stack: AsyncExitStack, http_keys: str) -> None:
    ids = ["ada@example.com", "9f86d081884c7d659a2feaa0c55ad015"]
    node = await started(stack, http_listen="127.0.0.1:0", http_keys=http_keys, namespaces={"shop12345": {}})
    async with Client(address_of(node), timeout=20) as cache:
        for name in (*ids, "product", "shop12345"):
            await cache.set(f"{name}:cart", b"v")
            await cache.get_many([f"{name}:cart", f"{name}:missing"])
    slow = ("cacheservice.v1.CacheService/Touch", f"{ids[0]}:cart", "")
    node._telemetry.slow_calls.add(lambda _: slow, None, CallWaits(monotonic), 300, 300)
    for path in ("/cluster", "/metrics"):
        text = (await fetch(node.http_port, path)).text
        assert [name in text for name in ("product", "shop12345")] == [True, True]
        assert [name in text for name in ids] == [http_keys == "shown"] * 2
    sums = re.findall(
        r'^cacheservice_(?:namespace_entries|reads_total)\{.*"\*".*\} ([1-9])', text, re.MULTILINE
    )
    assert sums == (["2"] * 3 if http_keys == "hidden" else [])


async def test_keys_are_listed_if_that_is_set(stack: AsyncExitStack) -> None:
    first, _ = await cluster(stack, http_keys="shown")
    big: list[dict[str, Any]] = []
    while not big:
        big = (await report_of(first))["big_keys"]
    assert {each["key"] for each in big[:3]} == {"shop:1", "shop:2", HOSTILE + ":1"}
    assert [each["bytes"] for each in big] == [5_000, 5_000, 5_000, *range(1_900, 1_200, -100)]


async def test_a_browser_shows_it_and_sorts_by_any_column(stack: AsyncExitStack, browser_page: Page) -> None:
    errors: list[str] = []
    browser_page.on("pageerror", lambda error: errors.append(str(error)))
    browser_page.on(
        "console", lambda message: errors.append(message.text) if message.type == "error" else None
    )
    first, _ = await cluster(stack, http_keys="shown")
    touch = ("cacheservice.v1.CacheService/Touch", "user:1", HOSTILE)
    first._telemetry.slow_calls.add(lambda _: touch, None, CallWaits(monotonic), 300, 300)
    await browser_page.goto(f"http://127.0.0.1:{first.http_port}/")
    await expect(browser_page.locator("h1")).to_have_text("shop-cache")
    await expect(browser_page.locator("#nodes tbody tr")).to_have_count(2)
    await expect(browser_page.locator("#big tbody tr")).to_have_count(10)
    slowest = await browser_page.locator("#slow tbody tr").first.locator("td").all_text_contents()
    assert slowest[:5] == ["CacheService/Touch", "n1", "user", HOSTILE, "300,000\xa0ms"]
    assert slowest[5] == "queue 300,000\xa0ms"
    namespaces = browser_page.locator("#namespaces tbody td:first-child")
    assert set(await namespaces.all_text_contents()) == {"user", "shop", HOSTILE}
    for column, order in (("entries", ["user", "shop", HOSTILE]), ("namespace", [HOSTILE, "shop", "user"])):
        await browser_page.get_by_role("table").nth(1).get_by_role("button", name=column, exact=True).click()
        await expect(namespaces).to_have_text(order)
    await expect(browser_page).to_have_title("shop-cache - cacheservice")
    assert errors == []


async def test_refused_redis_commands_are_summed_over_the_nodes(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    nodes = await cluster(stack)
    for node in nodes:
        node._telemetry.redis.refusals.check_error([b"EVAL"], DISABLED)
    await browser_page.goto(f"http://127.0.0.1:{nodes[0].http_port}/")
    await expect(browser_page.locator("#refusals")).to_be_visible()
    command, reason, count, _, advice = await browser_page.locator("#refusals td").all_text_contents()
    assert (command, reason, count) == ("eval", "scripts_disabled", "2")
    assert "redis_scripts = true" in advice
    await expect(browser_page.locator("#health.warning")).to_contain_text("To do: set redis_scripts = true")


async def test_misses_are_shown_by_cause_with_advice(stack: AsyncExitStack, browser_page: Page) -> None:
    node = await started(stack, http_listen="127.0.0.1:0")
    async with Client(address_of(node), timeout=20) as cache:
        await cache.set_many({f"user:{number}": b"v" for number in range(3)})
        await cache.invalidate_prefix("user:")
        await cache.get_many([f"user:{number}" for number in range(4)])
        await cache.get_many([f"{HOSTILE}:{number}" for number in range(150)])
    await open_paused(browser_page, node)
    await expect(browser_page.locator("#misses td:first-child")).to_have_text([HOSTILE, "user"])
    causes = ["100 % not seen before", "75 % invalidated by prefix, 25 % not seen before"]
    await expect(browser_page.locator("#misses td:last-child")).to_have_text(causes)
    await expect(browser_page.locator("#advice li").first).to_contain_text(f"of the misses of {HOSTILE!r}")


async def test_uncached_calls_are_shown_with_their_remedies_also_on_a_phone(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    node = await started(stack, http_listen="127.0.0.1:0", http_keys="shown")
    await send(address_of(node), uncached(f"{HOSTILE}:1", "no_tenant", 1_200), uncached("motd", "closure"))
    await browser_page.set_viewport_size({"width": 360, "height": 700})
    await open_paused(browser_page, node)
    cells = [HOSTILE, "1,200", *REASONS["no_tenant"], "(none)", "1", *REASONS["closure"]]
    await expect(browser_page.locator("#reasons td")).to_have_text(cells)
    await expect(browser_page.get_by_role("heading", name="Why reads miss")).to_be_visible()
    await browser_page.get_by_label("Explain a key").fill(f"{HOSTILE}:1")
    await browser_page.get_by_label("Explain a key").press("Enter")
    await expect(browser_page.locator("#answer dd")).to_contain_text(list(REASONS["no_tenant"]))
    assert await browser_page.evaluate("document.documentElement.scrollWidth") <= 360
    assert await browser_page.title() != "hurt"


async def test_a_stale_entry_marks_its_namespace(stack: AsyncExitStack, browser_page: Page) -> None:
    node = await started(stack, http_listen="127.0.0.1:0", namespaces=VERIFIED)
    await find_stale(node, "price:1")
    await browser_page.goto(f"http://127.0.0.1:{node.http_port}/")
    banner = browser_page.get_by_role("status")
    await expect(banner).to_contain_text("Stale entries in the namespace price.")
    await expect(banner).to_have_class("warning")
    await expect(browser_page.locator("#verified tr.warning td")).to_contain_text(
        ["price", "ago", "verified hits were current"]
    )
    assert "price:1" not in json.dumps(await report_of(node))


async def test_a_key_is_explained_also_on_a_phone(stack: AsyncExitStack, browser_page: Page) -> None:
    first, _ = await cluster(stack, http_keys="shown")
    await browser_page.set_viewport_size({"width": 360, "height": 700})
    await browser_page.goto(f"http://127.0.0.1:{first.http_port}/")
    field, answer = browser_page.get_by_label("Explain a key"), browser_page.locator("#answer dd")
    for key, lines in (
        (
            f"{HOSTILE}:1",
            [f"{HOSTILE}:1", re.compile(r"\d:\d\d:\d\d"), "cached value", "5,000 bytes", HOSTILE],
        ),
        ("w" * 200 + ":1", ["missing"]),
        ("w" * 5_000, ["key must be 1 to"]),
    ):
        await field.fill(key)
        await expect(answer).to_have_count(0)
        await field.press("Enter")
        await expect(answer).to_contain_text(lines)
        assert await browser_page.evaluate("document.documentElement.scrollWidth") == 360


@pytest.mark.soak
async def test_the_figures_are_those_since_the_start_and_then_of_the_last_minute(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    """Twelve hits have saved half a second each. The browser's time passes only when it is told to."""
    first, second = await cluster(stack, http_keys="shown")
    cache = await stack.enter_async_context(Client(address_of(first), timeout=60, routing="proxy"))

    async def shows(*keys: str, seconds_later: int, saved: str, ratio: str) -> None:
        for key in keys:
            await cache.get(key)
        await browser_page.clock.fast_forward(seconds_later * 1_000)
        await expect(browser_page.locator("#saved")).to_have_text(saved)
        await expect(browser_page.locator("#ratio")).to_have_text(ratio)

    for number in range(4):
        await cache.get(f"missing:{number}")
    await open_paused(browser_page, first)
    await shows(seconds_later=0, saved="6.0 s", ratio="75.0 %")
    members = (await report_of(first))["members"]
    shares = [f"{member['node_id']} {100 * member['share']:.1f} %" for member in members]
    await expect(browser_page.locator("#ring span")).to_have_text(shares)
    curve = [
        re.compile(r"^[\d.]+\s%half$"),
        re.compile(r"^75\.0\s%current$"),
        re.compile(r"^[\d.]+\s%double$"),
    ]
    await expect(browser_page.locator("#curve div")).to_have_text(curve)
    await shows("shop:1", "missing:1", seconds_later=40, saved="0.5 s", ratio="50.0 %")
    # The first report is now more than a minute old.
    await shows(*["shop:1"] * 20, seconds_later=40, saved="10 s", ratio="100.0 %")
    await expect(browser_page.locator("#hot tbody td").first).to_have_text("shop:1")
    # The hits of a node still count when it is gone.
    await shows(
        *[f"user:{number}" for number in range(20)],
        "missing:1",
        seconds_later=5,
        saved="10 s",
        ratio="97.6 %",
    )
    await second.stop()
    await shows("missing:1", seconds_later=5, saved="10 s", ratio="95.2 %")


async def test_the_page_shows_what_each_service_saves(
    stack: AsyncExitStack, browser_page: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"max_memory": "8MiB", "http_keys": "shown"}
    first = await started(stack, zone="eu-1", http_listen="127.0.0.1:0", **settings)
    for number in (2, 3):
        await started(
            stack, node_id=f"n{number}", zone=f"eu-{number}", seeds=(address_of(first),), **settings
        )
    random = Random(0)
    for service, namespaces in (("shop", ("product", "user")), ("login", ("session", "user"))):
        monkeypatch.setenv("OTEL_SERVICE_NAME", service)
        async with Client(address_of(first), timeout=60) as cache:
            calls = cache.nodes.at(address_of(first)).cache
            keys = [f"{name}:{number}" for number in range(100) for name in namespaces]
            loaded = [
                pb.SetRequest(key=key, value=bytes(random.randrange(20_000)), load_seconds=0.03)
                for key in keys[:150]
            ]
            await calls.BatchSet(pb.BatchSetRequest(requests=loaded))
            for key in random.choices(keys, [1 / rank for rank in range(1, 201)], k=500):
                await cache.get(key)
    while not (await report_of(first))["big_keys"]:
        pass
    await browser_page.set_viewport_size({"width": 1_100, "height": 700})
    await open_paused(browser_page, first)
    await browser_page.locator("#callers").get_by_role("button").first.click()
    await expect(browser_page.locator("#callers")).to_contain_text("login")
    await expect(browser_page.locator("#loads")).to_contain_text("concurrent database quer")


async def test_a_phone_shows_all_of_it_without_scrolling_sideways(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    first, _ = await cluster(stack)
    await browser_page.set_viewport_size({"width": 360, "height": 700})
    await browser_page.goto(f"http://127.0.0.1:{first.http_port}/")
    await expect(browser_page.locator("#nodes tbody tr")).to_have_count(2)
    await expect(browser_page.locator("#hidden-keys")).to_be_visible()
    for section in ("#hot-keys", "#why", "#staleness"):
        await expect(browser_page.locator(section)).to_be_hidden()
    assert await browser_page.evaluate("document.documentElement.scrollWidth") == 360
    text = await browser_page.locator("main").inner_text()
    assert set(re.findall(r"\d(\s)(?:%|(?:bytes|.iB|ms|s|min)\b)", text)) == {"\N{NO-BREAK SPACE}"}


async def test_a_killed_node_is_shown_in_words_and_in_red(
    stack: AsyncExitStack, browser_page: Page, tmp_path: Path
) -> None:
    first = await started(stack, node_id="n1", http_listen="127.0.0.1:0")
    victim = NodeProcess(tmp_path, "n2", "--seeds", address_of(first))
    stack.callback(victim.kill)
    await browser_page.goto(f"http://127.0.0.1:{first.http_port}/")
    await asyncio.to_thread(victim.wait_ready)
    banner = browser_page.get_by_role("status")
    await expect(banner).to_have_text("All 2 nodes are up. Reads and writes work.", timeout=3 * WAIT_MS)

    victim.kill()
    await expect(banner).to_have_text(re.compile(r"n2 is (not responding|down)\. 1 of 2 nodes is up"))
    await expect(banner).to_have_css("background-color", RED)
    await expect(browser_page.locator("#nodes [data-name=state]").last).to_have_css("color", RED)

    await browser_page.context.set_offline(True)
    await expect(banner).to_contain_text("The figures below are out of date")


async def test_keys_that_are_refused_are_shown_with_what_to_do(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    node = await started(stack, http_listen="127.0.0.1:0", namespaces={"cart": {"consistency": "strict"}})
    await browser_page.goto(f"http://127.0.0.1:{node.http_port}/")
    banner = browser_page.get_by_role("status")
    await expect(banner).to_contain_text("Strict keys are not served. All other keys are served.")
    await expect(banner).to_have_css("background-color", RED)
    await expect(browser_page.locator("#problems p").first).to_contain_text(
        "To do: add nodes on other machines"
    )


@pytest.mark.soak
@pytest.mark.timeout(300)
async def test_the_demo_fails_no_read_when_a_node_is_killed(
    stack: AsyncExitStack, browser_page: Page, tmp_path: Path
) -> None:
    """Also takes the documentation's screenshots, into the folder SCREENSHOTS."""
    pictures = Path(os.environ.get("SCREENSHOTS", tmp_path))
    target, page = (f"127.0.0.1:{free_port()}" for _ in range(2))
    nodes = [NodeProcess(tmp_path, "n1", "--http-listen", page, "--http-keys", "shown", listen=target)]
    nodes += [NodeProcess(tmp_path, name, "--seeds", target) for name in ("n2", "n3")]
    for node in nodes:
        stack.callback(node.kill)
    wait_settled(nodes)
    command = (sys.executable, "-m", "cacheservice", "demo", "--target", target, "--seconds", "75")
    demo = await asyncio.create_subprocess_exec(
        *command, stdout=asyncio.subprocess.PIPE, env={**os.environ, "OTEL_SERVICE_NAME": "shop"}
    )
    stack.push_async_callback(demo.communicate)

    async def reach(second: int) -> None:
        assert demo.stdout
        await demo.stdout.readuntil(b"\n%7d " % second)

    await reach(15)
    await browser_page.set_viewport_size({"width": 1_100, "height": 700})
    await browser_page.goto(f"http://{page}/")
    await reach(35)
    await browser_page.screenshot(path=pictures / "page.png", full_page=True)
    nodes[2].kill()
    await expect(browser_page.get_by_role("status")).to_contain_text("n3 is down. 2 of 3 nodes are up.")
    await reach(60)
    bottom = await browser_page.locator("#nodes").evaluate("table => table.getBoundingClientRect().bottom")
    await browser_page.set_viewport_size({"width": 1_100, "height": round(bottom) + 27})
    await browser_page.screenshot(path=pictures / "page-node-down.png")
    assert await demo.wait() == 0


async def test_a_region_that_cannot_be_reached_is_shown(stack: AsyncExitStack, browser_page: Page) -> None:
    regions = {"us": {"address": "127.0.0.1:1"}}
    node = await started(
        stack, http_listen="127.0.0.1:0", region="eu", regions=regions, regions_default="copy"
    )
    async with Client(address_of(node), timeout=20) as cache:
        await cache.set("k", b"v")
    await browser_page.goto(f"http://127.0.0.1:{node.http_port}/")
    await expect(browser_page.locator("#health")).to_contain_text("Replication to region us is failing")
    await expect(browser_page.locator("#regions tr.bad td")).to_contain_text(["us", "failing"])


async def test_an_origin_at_its_limit_is_marked(stack: AsyncExitStack, browser_page: Page) -> None:
    nodes = LocalCluster(1, http_listen="127.0.0.1:0", max_concurrent_loads=1, lease_seconds=600)
    await stack.enter_async_context(nodes)
    cache = await stack.enter_async_context(Client(nodes.addresses))
    for key in "abc":
        load = cache.get_or_load(key, lambda _: asyncio.Future[bytes](), wait=600)
        stack.callback(asyncio.create_task(load).cancel)
    await browser_page.goto(f"http://127.0.0.1:{nodes.servers['n1'].http_port}/")
    await expect(browser_page.locator("#origins tr.warning")).to_contain_text("(default)")
    await expect(browser_page.locator("#health")).to_contain_text("callers may be refused", timeout=30_000)
