from collections.abc import AsyncIterator

import pytest
from playwright.async_api import Page, async_playwright, expect

from tests.programs import installed
from tests.unit.server.conftest import _ignore_stalls, _long_timeouts

__all__ = ["WAIT_MS", "_ignore_stalls", "_long_timeouts"]

WAIT_MS = 30_000


@pytest.fixture
async def browser_page() -> AsyncIterator[Page]:
    chromium = installed("chromium")
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=chromium, args=["--no-sandbox"])
        page = await browser.new_page()
        page.set_default_timeout(WAIT_MS)
        expect.set_options(timeout=WAIT_MS)
        yield page
        await browser.close()
