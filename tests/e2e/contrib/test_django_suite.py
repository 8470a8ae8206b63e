"""Runs Django's own tests of caches and sessions on ours. They come from its source distribution."""

import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.conftest import ROOT
from tests.e2e.contrib.downloads import download_tests, uv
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
NOT_FOR_US = {"Culling isn't implemented."}
"""Why some are skipped: they are for caches that count entries in the application's process."""


def python_for(version: str, folder: Path) -> str:
    """Returns a Python that has this version of Django."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", str(folder)], check=True)
    python = str(folder / "bin" / "python")
    uv("pip", "install", "--python", python, "--editable", str(ROOT), f"django=={version}.*")
    return python


@pytest.mark.timeout(600)
@pytest.mark.parametrize("version", ["5.2", "6.0", "6.1"] if SOAK else ["5.2"])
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
