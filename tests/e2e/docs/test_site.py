"""The documentation site in a browser, and its first page from an empty clone."""

import os
import re
import shlex
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from cacheservice.testing import free_port
from tests.documents import PORTS, ROOT, blocks_of, environment
from tests.e2e.monitoring.conftest import browser_page

__all__ = ["browser_page"]

SEARCHES = {
    "rate limit": "guides/locks-and-rate-limits/",
    "backup": "operations/backup/",
    "lock": "guides/locks-and-rate-limits/",
    "pytest": "guides/testing/",
    "Kubernetes": "operations/kubernetes/",
}
"""The first result of each query. Neighbours differ, so that the previous result cannot pass for the next."""


@pytest.fixture
def site(tmp_path: Path) -> Iterator[str]:
    """The URL of a new build, which fails on a broken link or a page that the navigation lacks."""
    command = ["make", "--assume-old", ".venv/docs", "docs", f"SITE={tmp_path}"]
    subprocess.run(command, cwd=ROOT, env=os.environ | {"MAKEFLAGS": ""}, check=True)
    with ThreadingHTTPServer(
        ("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)
    ) as server:
        threading.Thread(target=server.serve_forever).start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()


async def test_the_site_is_searchable_and_self_contained(site: str, browser_page: Page) -> None:
    page = browser_page
    requested: list[str] = []
    page.on("request", lambda request: requested.append(request.url))
    await page.goto(site)
    await expect(page.locator(".md-search-result__meta")).to_have_text(
        "Type to start searching", timeout=120_000
    )
    for query, path in SEARCHES.items():
        await page.locator(".md-search__input").fill(query)
        await page.keyboard.press("End")
        first = page.locator(".md-search-result__link").first
        await expect(first).to_have_attribute("href", re.compile(re.escape(site + path)))
    assert [url for url in requested if not url.startswith(site)] == []

    for path, text in {
        "reference/python/client/": "get_or_load_many",
        "reference/proto/cache/": "Reads one entry.",
        "reference/commands/": "--max-memory",
        "guides/pubsub/": 'data-tabs="1:4"',
        "repository/cacheservice/errors.py.txt": "class CacheServiceError",
    }.items():
        assert text in await (await page.request.get(site + path)).text()


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_getting_started_from_an_empty_clone(tmp_path: Path) -> None:
    """Includes the two installations, which test_docs.py leaves out."""
    clone = tmp_path / "cacheservice"
    subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
    start, *steps = blocks_of(ROOT / "docs/getting-started.md")
    script = "\n".join(
        f"printf %s {shlex.quote(step.code)} > {step.file}" if step.file else "\n".join(step.commands)
        for step in steps
    )
    port = free_port(PORTS)
    variables = environment() | {"BASE_PORT": str(port), "CACHESERVICE_TARGET": f"localhost:{port}"}
    with subprocess.Popen(start.code.split(), cwd=clone, env=variables, stdout=subprocess.PIPE) as nodes:
        try:
            assert any(b"3 nodes ready" in line for line in nodes.stdout or ())
            printed = subprocess.check_output(["bash", "-ec", script], cwd=clone, env=variables, text=True)
        finally:
            nodes.terminate()
            nodes.communicate()
    assert printed.count("querying the database") == 1
    assert " 2 passed " in printed
