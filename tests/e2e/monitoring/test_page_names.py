"""The status page with names that are long, many or hard to see, and its links."""

import asyncio
import re
from contextlib import AsyncExitStack
from time import monotonic

from playwright.async_api import Page, expect
from typer.testing import CliRunner

from cacheservice.cli.main import app
from cacheservice.client import Client
from cacheservice.telemetry.latency import CallWaits
from tests.e2e.monitoring.widths import PHONE_HEIGHT, assert_fits
from tests.unit.server.serving import address_of, started
from tests.unit.server.telemetry.stale import VERIFIED, find_stale

BETTER, WORSE = (f"{'monthly_report_' * 16}{end}" for end in ("sales", "stock"))


async def test_long_names_are_counted_apart_and_break_no_table(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    names = {"node_id": "n" * 200, "zone": "z" * 200, "cluster_id": "c" * 200}
    node = await started(stack, http_listen="127.0.0.1:0", http_keys="shown", **names)
    async with Client(address_of(node), timeout=20) as cache:
        await cache.set_many({f"{BETTER}:{number}": b"v" for number in range(3)} | {f"{WORSE}:0": b"v"})
        await cache.get_many([f"{name}:{number}" for name in (BETTER, WORSE) for number in range(4)])
    slow = ("cacheservice.v1.CacheService/Touch", f"{WORSE[:64]}:0", "s" * 64)
    node._telemetry.slow_calls.add(lambda _: slow, None, CallWaits(monotonic), 300, 300)
    await browser_page.goto(f"http://127.0.0.1:{node.http_port}/")
    for name, ratio in ((BETTER, "75.0 %"), (WORSE, "25.0 %")):
        await expect(browser_page.locator("#namespaces tr", has_text=name)).to_contain_text(ratio)
    await expect(browser_page.locator("#big tbody tr")).to_have_count(4)
    await browser_page.get_by_label("Explain a key").fill("user:1  a ")
    await browser_page.get_by_label("Explain a key").press("Enter")
    assert await browser_page.locator("#answer dd").first.inner_text() == '"user:1  a "'
    await assert_fits(browser_page, "long-names")


async def test_the_banner_names_a_few_stale_namespaces_and_links_to_the_rest(
    stack: AsyncExitStack, browser_page: Page
) -> None:
    names = [f"{'price_list_' * 6}{number:02}" for number in range(31)]
    node = await started(stack, http_listen="127.0.0.1:0", namespaces=dict.fromkeys(names, VERIFIED["price"]))
    await asyncio.gather(*(find_stale(node, f"{name}:1") for name in names))
    await browser_page.goto(f"http://127.0.0.1:{node.http_port}/")
    banner = browser_page.get_by_role("status")
    await expect(banner).to_contain_text(re.compile(r"^Stale entries in .*_00, .*_01, .*_02 and 28 more\."))
    status = await asyncio.to_thread(CliRunner().invoke, app, ["status", "--target", address_of(node)])
    assert re.search(r"warning: stale entries in .*_02 and 28 more\n", status.stdout)
    await assert_fits(browser_page, "stale")
    assert await banner.evaluate("banner => banner.offsetHeight") < PHONE_HEIGHT / 2
    await banner.get_by_role("link").click()
    await expect(browser_page.get_by_role("heading", name="Staleness")).to_be_in_viewport()
    await browser_page.locator("#problems p", has_text="stale entries").get_by_role("link").click()
    await expect(browser_page.get_by_role("heading", name="Hits are stale")).to_be_in_viewport()
    await assert_fits(browser_page, "runbook")
