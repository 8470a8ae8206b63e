"""Runs Django's own tests of caches and sessions on ours. They come from its source distribution."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.conftest import ROOT
from tests.effort import SOAK

pytest.importorskip("django")

SETTINGS = """
import os
from test_sqlite import *

CACHES = {
    "default": {
        "BACKEND": "cacheservice.contrib.django.CacheServiceCache",
        "LOCATION": os.environ["DJANGO_CACHE"],
        "OPTIONS": {"timeout": 10, "raise_errors": True},
    }
}
"""
SUITES = (
    "cache.tests_of_ours",
    "sessions_tests.tests.CacheSessionTests",
    "sessions_tests.tests.CacheDBSessionTests",
    "sessions_tests.tests.CacheDBSessionWithTimeZoneTests",
)
NEEDED_FILES = re.compile(r"[^/]+/tests/([^/]+\.py|(cache|sessions_tests|templates)/.+)")
NOT_FOR_US = {"Culling isn't implemented."}
"""Why some are skipped: they are for caches that count entries in the application's process."""


def uv(*arguments: str, stdin: str = "") -> str:
    return subprocess.check_output([sys.executable, "-m", "uv", *arguments], input=stdin, text=True)


def download_tests(python: str, folder: Path) -> Path:
    """Unpacks the tests of the installed Django. `pip download` would first build its metadata, slowly."""
    [pinned] = re.findall(r"(?m)^django==.*", uv("pip", "freeze", "--python", python))
    lock = uv("pip", "compile", "--python", python, "--no-deps", "--format=pylock.toml", "-", stdin=pinned)
    [package] = tomllib.loads(lock)["packages"]
    with (
        urlopen(package["sdist"]["url"], timeout=300) as response,
        tarfile.open(fileobj=response, mode="r|gz") as archive,
    ):
        archive.extractall(
            folder, (file for file in archive if NEEDED_FILES.fullmatch(file.name)), filter="data"
        )
    [tests] = folder.glob("*/tests")
    return tests


def python_for(version: str, folder: Path) -> str:
    """Returns a Python that has this version of Django. Versions from 6.0 on need Python 3.12 or later."""
    if sys.version_info >= (3, 12) or version == "5.2":
        found = sys.executable
    else:
        found = shutil.which("python3.12") or ""
        if not found or subprocess.run([found, "--version"], capture_output=True, check=False).returncode:
            pytest.skip(f"there is no python3.12, which Django {version} needs")
    subprocess.run([found, "-m", "venv", "--without-pip", str(folder)], check=True)
    python = str(folder / "bin" / "python")
    uv("pip", "install", "--python", python, "--editable", str(ROOT), f"django=={version}.*")
    return python


@pytest.mark.timeout(600)
@pytest.mark.parametrize("version", ["5.2", "6.0", "6.1"] if SOAK else ["6.1"])
def test_djangos_own_tests_pass(
    version: str, node: str, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    python = python_for(version, tmp_path / "environment")
    theirs = download_tests(python, tmp_path)
    shutil.copy(Path(__file__).parent / "django_tests.py", theirs / "cache" / "tests_of_ours.py")
    (theirs / "settings_of_ours.py").write_text(SETTINGS)
    done = subprocess.run(
        [python, "runtests.py", "--settings=settings_of_ours", "--parallel=1", "-v2", *SUITES],
        cwd=theirs,
        env={**os.environ, "DJANGO_CACHE": node},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    ran = re.search(r"Ran (\d+) tests", done.stderr)
    assert ran
    skipped = Counter(re.findall(r"skipped [\"'](.+)[\"']", done.stderr))
    assert int(ran[1]) > 200
    assert set(skipped) == NOT_FOR_US
    passed = int(ran[1]) - skipped.total()
    reasons = ", ".join(f"{count} skipped: {reason}" for reason, count in skipped.items())
    record_property(theirs.parent.name, f"{ran[1]} own tests run, {passed} passed, {reasons}")
