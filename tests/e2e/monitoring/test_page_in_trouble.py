"""The page's banner and warnings, and `cacheservice status`, while nodes stop, die and hang."""

import asyncio
import json
import re
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.async_api import Page, expect
from typer.testing import CliRunner

from cacheservice.cli.main import app
from cacheservice.client import Client
from cacheservice.errors import CacheServiceError
from cacheservice.testing import NodeProcess, ProcessCluster, free_port
from tests.e2e.monitoring.widths import assert_fits
from tests.e2e.processes import FAILOVER, wait_settled

SLOW_MS = 120_000
"""Limit of a wait for the nodes' own timers."""
HEALTHY = "All 3 nodes are up. Reads and writes work."


async def cli(node: NodeProcess, *arguments: str) -> str:
    return (await asyncio.to_thread(CliRunner().invoke, app, [*arguments, "--target", node.address])).stdout


async def both_say(page: Page, node: NodeProcess, tone: str, text: str) -> None:
    """Waits until the banner and `status` have this text and tone."""
    await expect(page.locator(f"#health.{tone}")).to_have_text(text, timeout=SLOW_MS)
    async with asyncio.timeout(SLOW_MS / 1_000):
        while True:
            summary = json.loads(await cli(node, "status", "--json"))["summary"]
            if (summary[0]["tone"], " ".join(f"{each['text']}." for each in summary)) == (tone, text):
                return


async def stop_and_replace(page: Page, cluster: ProcessCluster) -> None:
    await asyncio.to_thread(cluster["n3"].stop)
    stopped = "n3 has stopped. 2 of 3 nodes are up. Reads and writes work."
    await both_say(page, cluster["n1"], "warning", stopped)
    await assert_fits(page, "stopped")
    await asyncio.to_thread(cluster.add, "n4")
    await both_say(page, cluster["n1"], "good", HEALTHY)


async def kill_and_replace(page: Page, cluster: ProcessCluster) -> None:
    await asyncio.to_thread(wait_settled, cluster.running)
    cluster["n4"].kill()
    await both_say(page, cluster["n1"], "bad", "n4 is down. 2 of 3 nodes are up. Reads and writes work.")
    await asyncio.to_thread(cluster.add, "n5")
    await both_say(page, cluster["n1"], "good", HEALTHY)
    await expect(page.locator("#nodes tr.quiet", has_text="n4")).to_contain_text("gone")
    await expect(page.locator("#problems")).to_be_hidden()
    await assert_fits(page, "replaced")


async def select_a_warning(page: Page, node: NodeProcess) -> str:
    """Returns the selected text."""
    reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(node.redis_url).port)
    writer.write(b"EVAL return 0\r\n")
    await reader.readline()
    writer.close()
    await writer.wait_closed()
    warning = page.locator("#problems p", has_text="eval was refused")
    await warning.evaluate("item => getSelection().selectAllChildren(item)")
    selected: str = await page.evaluate("String(getSelection())")
    assert "eval was refused" in selected
    return selected


async def pause_the_majority(page: Page, cluster: ProcessCluster) -> None:
    await asyncio.to_thread(wait_settled, cluster.running)
    selected, banner = await select_a_warning(page, cluster["n1"]), page.get_by_role("status")
    for name in ("n2", "n5"):
        cluster[name].pause()
    await expect(banner).to_contain_text("Reads and writes fail. n2, n5 are down.", timeout=SLOW_MS)
    await expect(page.locator("#problems p.bad")).to_contain_text("no majority: n2, n5 are away")
    assert await page.evaluate("String(getSelection())") == selected
    await assert_fits(page, "paused")
    async with Client(cluster["n1"].address, routing="proxy") as cache, asyncio.timeout(SLOW_MS / 1_000):
        while "Evictable keys are served" not in await banner.inner_text():
            with suppress(CacheServiceError):
                await cache.set("user:1", b"v")
    await expect(banner).to_contain_text("n2, n5 are down.")
    await expect(banner.locator("code")).to_contain_text("cacheservice forget n2")
    await expect(page.locator("main")).not_to_contain_text("`")
    await expect(page.locator("#problems p.bad")).to_have_count(0)
    await assert_fits(page, "alone")


@pytest.mark.timeout(600)
async def test_the_banner_follows_a_cluster_through_its_troubles(
    stack: AsyncExitStack, browser_page: Page, tmp_path: Path
) -> None:
    """The steps share one cluster, since starting nodes takes most of the time."""
    cluster = stack.enter_context(ProcessCluster(0, *FAILOVER, folder=tmp_path))
    address = f"127.0.0.1:{free_port()}"
    first = cluster.add("n1", "--http-listen", address, "--redis-listen", "127.0.0.1:0")
    for node in [cluster.add(name, wait=False) for name in ("n2", "n3")]:
        node.wait_ready()
    wait_settled(cluster.nodes)
    await browser_page.goto(f"http://{address}/")
    await both_say(browser_page, first, "good", HEALTHY)
    await stop_and_replace(browser_page, cluster)
    await kill_and_replace(browser_page, cluster)
    await pause_the_majority(browser_page, cluster)
    first.kill()
    await expect(browser_page.locator("#health.bad")).to_contain_text("n1, which serves this page, is not")
    await expect(browser_page.locator("#period")).to_have_text(re.compile(r"^Figures from [\d.]+\ss ago$"))
    await assert_fits(browser_page, "killed")
