"""Checks a page at the widths of a desktop, a tablet and a phone."""

import os
from pathlib import Path

from playwright.async_api import Page

PHONE_HEIGHT = 700
_OVERFLOWING = """() => [...document.querySelectorAll("html, section, td, p")]
    .filter((each) => each.scrollWidth > each.clientWidth + 1).map((each) => each.outerHTML.slice(0, 100))"""


async def assert_fits(page: Page, name: str) -> None:
    """Nothing is wider than its box. Ends at a phone's width. Takes pictures if SCREENSHOTS is a folder."""
    for width in (1_100, 870, 360):
        await page.set_viewport_size({"width": width, "height": PHONE_HEIGHT})
        if folder := os.environ.get("SCREENSHOTS"):
            await page.screenshot(path=Path(folder, f"{name}-{width}.png"), full_page=True)
        assert await page.evaluate(_OVERFLOWING) == [], width
