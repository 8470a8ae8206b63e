"""Shared helpers live in support modules, so that a test file can be changed or deleted on its own."""

import re
from collections import Counter
from pathlib import Path

import pytest

IMPORT = re.compile(r"(?m)^ *(?:from [\w.]+ )?import (?:\([^)]*\)|.*)")
PRIVATE = re.compile(r'\._(?<!self\._)(?!_|replace\b|asdict\b|fields\b|exit\b)\w+\b(?!")')


def test_no_file_imports_a_test_file(pytestconfig: pytest.Config) -> None:
    folders = [pytestconfig.rootpath / each for each in pytestconfig.getini("testpaths")]
    paths = [path for folder in folders for path in folder.rglob("*.py")]
    test_files = {path.stem for path in paths if path.stem.startswith("test_")}
    assert "test_layout" in test_files
    assert not [
        f"{path}: {statement}"
        for path in paths
        for statement in IMPORT.findall(path.read_text())
        if test_files.intersection(re.findall(r"\w+", statement))
    ]


def test_tests_of_the_client_and_the_front_ends_use_no_private_attribute() -> None:
    """A fault, clock or leak check that needs one is a named helper, as in server/internals.py."""
    paths = [
        path for each in ("client", "frontends") for path in Path(__file__).with_name(each).rglob("test_*.py")
    ]
    assert paths
    assert not [f"{path}: {name}" for path in paths for name in PRIVATE.findall(path.read_text())]


def test_no_two_classes_of_the_node_share_a_name(pytestconfig: pytest.Config) -> None:
    package = pytestconfig.rootpath / "cacheservice"
    paths = [package / "origin.py", *(package / "node").rglob("*.py")]
    names = Counter(name for path in paths for name in re.findall(r"(?m)^class (\w+)", path.read_text()))
    assert names["Node"]
    assert not [name for name, count in names.items() if count > 1]
