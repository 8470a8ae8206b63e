"""The status page with many namespaces, and while it refreshes, is reloaded, and loses nodes."""

import os
import re
from contextlib import AsyncExitStack
from copy import deepcopy
from pathlib import Path
from random import Random
from typing import Any

import pytest
from playwright.async_api import Page, Route, expect

from cacheservice.client import Client
from cacheservice.resp.scripting import DISABLED
from cacheservice.server.app import NodeServer
from cacheservice.testing import free_port
from cacheservice.v1 import cache_pb2 as pb
from tests.e2e.monitoring.widths import assert_fits
from tests.unit.server.serving import address_of, settled, started
from tests.unit.server.telemetry.stale import VERIFIED, find_stale

KINDS = ("cart", "offer", "price", "product", "review", "search", "session", "stock", "user", "wishlist")
NAMES = [f"{kind}-{market}" for kind in KINDS for market in ("de", "es", "fr", "it", "uk", "us")]
LARGEST, WORST = NAMES[-1], NAMES[-2]
LONG = "report-" * 40


@pytest.fixture(autouse=True)
def _fresh_and_exact(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cacheservice.server.telemetry.cluster_report.FRESH_SECONDS", 0)
    monkeypatch.setattr("cacheservice.node.shard.stats.sampler.MAX_PER_SECOND", 10**9)


async def visit(page: Page, node: NodeServer) -> None:
    """Opens the page, which then refreshes only in `refresh`."""
    await page.clock.install(time=0)
    await page.clock.pause_at(86_400)
    await page.goto(f"http://127.0.0.1:{node.http_port}/")
    await expect(page.locator("#period")).to_have_text("Figures since the nodes started")


async def refresh(page: Page) -> None:
    points = await page.evaluate("seen.rates.length")
    await page.clock.fast_forward(2_000)
    await expect(page.locator("#rates polyline")).to_have_attribute("points", re.compile(rf"(^| ){points},"))


async def fill(node: NodeServer) -> None:
    """Sixty namespaces, of which the largest is hardly read, and the smallest has the lowest hit ratio."""
    random = Random(0)
    async with Client(address_of(node), timeout=60) as cache:
        sizes = {name: random.randrange(1_000, 20_000) for name in NAMES} | {LARGEST: 500_000, WORST: 1}
        writes = [
            pb.SetRequest(key=f"{name}:0", value=bytes(sizes[name]), load_seconds=0.03) for name in NAMES
        ]
        await cache.nodes.at(address_of(node)).cache.BatchSet(pb.BatchSetRequest(requests=writes))
        await cache.get_many([f"{name}:{number}" for name in NAMES for number in (0, 1)])
        await cache.get_many([f"{WORST}:{number}" for number in range(2, 10)])
        for _ in range(8):
            await cache.get_many([f"{name}:0" for name in NAMES[:-2] if random.random() < 0.5])


@pytest.mark.parametrize("width", [1_100, 360])
async def test_all_namespaces_are_sorted_before_some_are_hidden(
    stack: AsyncExitStack, browser_page: Page, width: int, tmp_path: Path
) -> None:
    """Also takes the documentation's screenshot, into the folder SCREENSHOTS."""
    node = await started(stack, http_listen="127.0.0.1:0")
    await fill(node)
    await browser_page.set_viewport_size({"width": width, "height": 700})
    await visit(browser_page, node)
    table, note = browser_page.locator("#namespaces"), browser_page.locator("#namespaces + .more")
    names = table.locator("td:first-child")
    await expect(names).to_have_count(20)
    await expect(names.first).to_have_text(LARGEST)
    await expect(note).to_contain_text("the first 20 of 60 namespaces by memory, descending. 40 are hidden")
    await expect(note).to_contain_text(f"The lowest hit ratio is that of {WORST}, 10.0 %")
    await expect(browser_page.locator("#misses td").first).to_have_text(WORST)
    await expect(browser_page.locator("#misses + .more")).to_contain_text("20 of 60 namespaces with misses")
    pictures = Path(os.environ.get("SCREENSHOTS", tmp_path))
    await table.locator("..").screenshot(path=pictures / f"page-namespaces-{width}.png")
    await table.get_by_role("button", name="hit ratio").click()
    await expect(note).to_contain_text("by hit ratio, descending")
    await table.get_by_role("button", name="hit ratio").click()
    await expect(names.first).to_have_text(WORST)
    await table.get_by_role("button", name="namespace").click()
    await expect(note).to_contain_text(f"{LARGEST} is the largest")
    await note.get_by_role("button", name="Show all").click()
    await expect(names).to_have_text(NAMES)
    assert await browser_page.evaluate("document.documentElement.scrollWidth") == width


async def test_a_refresh_keeps_the_selection_and_the_focus_and_a_reload_the_figures(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    node = await started(stack, http_listen="127.0.0.1:0")
    cache = await stack.enter_async_context(Client(address_of(node), timeout=60))
    await cache.set_many({"a:1": b"v", "b:1": b"v", f"{LONG}:1": b"v"})
    await cache.get("a:1")
    await visit(browser_page, node)
    button = browser_page.locator("#namespaces").get_by_role("button", name="reads/s")
    await button.click()
    names = browser_page.locator("#namespaces td:first-child")
    await names.first.evaluate("cell => getSelection().selectAllChildren(cell)")
    await cache.get_many(["b:1", "b:2", "b:3", f"{LONG}:1"])
    await refresh(browser_page)
    await expect(names).to_have_text(["b", "*", "a", LONG])
    await expect(button).to_be_focused()
    assert await browser_page.evaluate("String(getSelection())") == "a"
    await expect(browser_page.locator("#namespaces tr").last).to_contain_text("under *")
    await expect(
        browser_page.get_by_text("* sums up the reads of namespaces that have over 253")
    ).to_be_visible()
    await browser_page.reload()
    await expect(browser_page.locator("#period")).to_contain_text("Figures for the last")
    await expect(browser_page.locator("#ratio")).to_have_text("50.0 %")


async def test_an_idle_cluster_shows_its_totals_and_a_silent_node_their_age(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    node = await started(stack, http_listen="127.0.0.1:0")
    async with Client(address_of(node), timeout=60) as cache:
        await cache.nodes.at(address_of(node)).cache.Set(pb.SetRequest(key="a:1", load_seconds=2))
        await cache.get_many(["a:1", "a:2"])
    await visit(browser_page, node)
    await refresh(browser_page)
    await expect(browser_page.locator("#period")).to_contain_text("are since the nodes started")
    await expect(browser_page.locator("#saved, #ratio, #reads")).to_have_text(["2.0 s", "50.0 %", "0"])
    await expect(browser_page.locator("#namespaces tbody tr")).to_contain_text("50.0 %")
    await assert_fits(browser_page, "idle")
    await node.stop()
    for age in (51, 102):
        await browser_page.clock.fast_forward(51_000)
        await expect(browser_page.locator("#period")).to_have_text(f"Figures from {age} s ago")


async def test_a_steady_rate_stays_steady_in_a_roll(stack: AsyncExitStack, browser_page: Page) -> None:
    """The report of a real node is the pattern for three, each of which is away for four seconds."""
    node = await started(stack, http_listen="127.0.0.1:0")
    answer = await browser_page.request.get(f"http://127.0.0.1:{node.http_port}/cluster")
    report: dict[str, Any] = await answer.json()
    report["members"] = members = [deepcopy(report["members"][0]) for _ in range(3)]
    for number, member in enumerate(members):
        member.update(node_id=f"n{number}", stats={"uptime_seconds": 1_000, "hits": 1_000})

    async def serve(route: Route) -> None:
        await route.fulfill(json=report)

    await browser_page.route("**/cluster", serve)
    await visit(browser_page, node)
    for restarting in members:
        for is_back in (False, False, True):
            restarting["stats"] = {"uptime_seconds": 0, "hits": 0} if is_back else None
            running = [member["stats"] for member in members if member["stats"]]
            for stats in running:
                stats["uptime_seconds"] += 2
                stats["hits"] += 400 / len(running)
            await refresh(browser_page)
            await expect(browser_page.locator("#reads")).to_have_text("200")


async def test_the_banner_has_all_news_and_in_the_end_another_page(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    first = await started(stack, node_id="n1", http_listen="127.0.0.1:0", namespaces=VERIFIED)
    other = f"127.0.0.1:{free_port()}"
    second = await started(
        stack, node_id="n2", seeds=(address_of(first),), http_listen=other, namespaces=VERIFIED
    )
    await settled(first, second)
    await find_stale(first, "price:1")
    first._telemetry.redis.refusals.check_error([b"EVAL"], DISABLED)
    await visit(browser_page, first)
    banner = browser_page.get_by_role("status")
    await expect(banner).to_contain_text(re.compile("Stale entries in the namespace price.*eval was refused"))
    await expect(banner).not_to_contain_text("Reads and writes work")
    await first.stop()
    await browser_page.clock.fast_forward(2_000)
    await expect(banner).to_contain_text("The node n1, which serves this page, is not responding")
    await browser_page.get_by_role("link", name=f"n2 ({other})").click()
    await expect(browser_page.locator("#nodes")).to_contain_text("n2")
