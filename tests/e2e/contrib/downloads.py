"""Downloads packages, and Django's own tests."""

import re
import subprocess
import sys
import tarfile
import tomllib
from pathlib import Path
from urllib.request import urlopen

NEEDED_FILES = re.compile(r"[^/]+/tests/([^/]+\.py|(cache|sessions_tests|templates)/.+)")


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
