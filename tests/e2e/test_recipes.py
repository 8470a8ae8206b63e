"""The recipes in clients/stubs, with the commands of their guide. `make recipes` runs them."""

from __future__ import annotations

import re
import subprocess

import pytest

from cacheservice.client import SyncClient
from cacheservice.testing import ProcessCluster
from tests.documents import ROOT, blocks_of

GUIDE = ROOT / "docs/guides/other-languages.md"


def test_the_guide_quotes_the_recipes() -> None:
    paths = re.findall(r"clients/stubs/\S+(?=\))", GUIDE.read_text())
    sources = " ".join(word for path in paths for word in (ROOT / path).read_text().split())
    for block in blocks_of(GUIDE):
        assert block.language == "sh" or " ".join(block.code.split()) in sources, block


@pytest.mark.soak  # Each first build takes minutes.
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("language", ["java", "cpp", "rust"])
def test_a_recipe_generates_stubs_that_write_and_read(language: str) -> None:
    [commands] = [each.code for each in blocks_of(GUIDE) if f"cd clients/stubs/{language}\n" in each.code]
    with ProcessCluster(1) as cluster, SyncClient(cluster.addresses, timeout=60) as cache:
        commands = commands.replace("127.0.0.1:7700", cluster.addresses[0])
        done = subprocess.run(
            ["sh", "-ec", commands], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False
        )
        assert done.returncode == 0, done.stdout
        assert done.stdout.endswith("Ada\n")
        assert cache.get("user:1") == b"Ada"
    # A second copy of Google's classes compiles, but may hide the one that gRPC was built with.
    assert not (ROOT / "clients/stubs" / language / "target/classes/com/google").exists()
