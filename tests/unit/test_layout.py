"""Shared helpers live in support modules, so that a test file can be changed or deleted on its own."""

from __future__ import annotations

import re

import pytest

IMPORT = re.compile(r"(?m)^ *(?:from [\w.]+ )?import (?:\([^)]*\)|.*)")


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
