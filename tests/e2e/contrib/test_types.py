"""What programs see of our types: typed_program.py uses every public method."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("django")
pytest.importorskip("dogpile.cache")
pytest.importorskip("fastapi")

import cacheservice
from cacheservice import Client, SyncClient
from cacheservice.client import Hash, SortedSet, UnsortedSet, ValueList
from cacheservice.client.commands import Commands
from cacheservice.contrib.django import CacheServiceCache
from cacheservice.contrib.dogpile import CacheServiceBackend
from cacheservice.contrib.fastapi import ResponseCache

PROGRAM = Path(__file__).parent / "typed_program.py"
COLLECTIONS = (SortedSet, Hash, ValueList, UnsortedSet)
"""Those for threads have the same methods."""
INTERNAL = {
    "scan_page",
    "export_page",
    "placement",
    "node_addresses",
    "deserializer",
    "validate_key",
}
"""What only our own code calls, or that of a framework."""


def test_the_program_uses_every_public_method() -> None:
    used = {node.attr for node in ast.walk(ast.parse(PROGRAM.read_text())) if isinstance(node, ast.Attribute)}
    for kind in (
        Commands,
        Client,
        SyncClient,
        *COLLECTIONS,
        CacheServiceCache,
        CacheServiceBackend,
        ResponseCache,
    ):
        # What a framework's class has, and ours does not change, is the framework's.
        own = {name for name in vars(kind) if not name.startswith("_")}
        assert own - used - INTERNAL == set(), kind


def test_the_program_gets_the_types_that_it_asserts():
    pytest.importorskip("mypy")
    # With the options of `make types`, so that mypy finds the package in its cache.
    command = [sys.executable, "-m", "mypy", PROGRAM]
    checked = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True)
    assert checked.returncode == 0, checked.stdout + checked.stderr


def test_the_package_declares_that_it_has_types() -> None:
    assert Path(cacheservice.__file__).with_name("py.typed").exists()
