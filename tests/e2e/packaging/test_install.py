"""pip, uv and Poetry install the client from this repository's last commit, on the oldest and newest Python.

Needs a package index, and micromamba for a Python version that is not on the PATH.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from cacheservice.testing import LocalCluster

pytestmark = pytest.mark.soak

ROOT = Path(__file__).resolve().parents[3]
PROJECT = '[project]\nname = "shop"\nversion = "1"\nrequires-python = ">=3.14"\ndependencies = []\n'
BARE = """
import sys
from importlib.util import find_spec
from cacheservice import SyncClient

assert sys.version.startswith(sys.argv[2] + ".")
assert not any(map(find_spec, ["grpc", "pydantic", "typer"]))
with SyncClient(sys.argv[1], timeout=60) as cache:
    assert cache.cached("bare")(lambda: b"1")() == cache.get("bare") == b"1"
    try:
        cache.typed(str)
    except ImportError as error:
        print(error)
"""
TYPED = """
import sys
from dataclasses import dataclass
from datetime import date
from cacheservice import SyncClient

@dataclass
class User:
    born: date | None

with SyncClient(sys.argv[1], timeout=60) as cache:
    @cache.cached("users")
    def users() -> list[User]:
        print("loaded")
        return [User(date(1815, 12, 10))]

    assert users() == cache.typed(list[User]).get("users") == [User(date(1815, 12, 10))]
"""


def run(folder: Path, *command: str | Path) -> str:
    environment = {**os.environ, "VIRTUAL_ENV": str(folder / ".venv"), "POETRY_KEYRING_ENABLED": "false"}
    environment.pop("PYTHONPATH", None)
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def installers(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder with the programs pip, uv and poetry."""
    folder = tmp_path_factory.mktemp("installers")
    run(folder, sys.executable, "-m", "venv", ".venv")
    run(folder, ".venv/bin/pip", "install", "--no-compile", "--upgrade", "pip", "uv", "poetry")
    return folder / ".venv" / "bin"


@pytest.fixture(scope="module")
def repository(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("repository")
    run(folder, "git", "clone", "--bare", ROOT, "cacheservice.git")
    return f"git+{folder.as_uri()}/cacheservice.git"


@pytest.fixture(scope="module", params=["3.14", "3.15"])
def python(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    name = f"python{request.param}"
    if found := shutil.which(name):
        return Path(found)
    folder = tmp_path_factory.mktemp("python")
    run(
        folder,
        "micromamba",
        "create",
        "-y",
        "-c",
        "conda-forge",
        "-p",
        folder / "env",
        f"python={request.param}",
    )
    return folder / "env" / "bin" / name


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """A node with a typed value that this environment has written."""
    with LocalCluster() as cluster:
        assert run(ROOT, sys.executable, "-c", TYPED, cluster.addresses[0]) == "loaded\n"
        yield cluster.addresses[0]


@pytest.mark.parametrize(
    "command", ["pip --python .venv install", "uv add", "poetry add"], ids=["pip", "uv", "poetry"]
)
def test_the_client_is_installed_from_git(
    command: str, python: Path, installers: Path, repository: str, address: str, tmp_path: Path
) -> None:
    program, *arguments = command.split()
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    run(tmp_path, python, "-m", "venv", "--without-pip", ".venv")
    run(tmp_path, installers / program, *arguments, f"cacheservice @ {repository}")
    version = python.name.removeprefix("python")
    assert "extra `pydantic`" in run(tmp_path, ".venv/bin/python", "-c", BARE, address, version)
    run(tmp_path, installers / program, *arguments, f"cacheservice[pydantic] @ {repository}")
    assert run(tmp_path, ".venv/bin/python", "-c", TYPED, address) == "", "all versions share the entry"
