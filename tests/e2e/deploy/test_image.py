"""What the image and the environments of the Makefile are made with."""

import re
import subprocess
import sys
import tomllib
from itertools import chain
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from cacheservice.server.config import Settings
from cacheservice.util.setting_names import ENV_PREFIX
from tests.e2e.deploy.rendering import DOCKERFILE, image_steps, image_variables

ROOT = Path(__file__).resolve().parents[3]
PINNED = dict(re.findall(r"^([\w.-]+)==([\w.]+)", (ROOT / "deploy/image/requirements.txt").read_text(), re.M))
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT, GROUPS = PYPROJECT["project"], PYPROJECT["dependency-groups"]
EXTRAS = PROJECT["optional-dependencies"]
_LOCKED = r"^([\w.-]+)==([\w.]+).*\n +--hash=sha256:"


def test_the_pinned_versions_are_those_that_the_project_takes() -> None:
    """Else run `make lock`."""
    for dependency in map(
        Requirement,
        chain(
            PROJECT["dependencies"],
            *(EXTRAS[name] for name in ("server", "import", "lua", "mysql", "postgres")),
        ),
    ):
        assert PINNED[dependency.name] in dependency.specifier, dependency


@pytest.mark.parametrize("group", GROUPS)
def test_each_group_is_locked_by_versions_and_hashes_without_urls(group: str) -> None:
    """Else run `make lock`."""
    text = (ROOT / f"requirements/{group}.txt").read_text()
    assert "://" not in text
    locked = {canonicalize_name(name): version for name, version in re.findall(_LOCKED, text, re.M)}
    needed = [] if group == "stubs" else [*PROJECT["dependencies"], *EXTRAS["server"]]
    for entry in GROUPS[group]:
        needed += [entry] if isinstance(entry, str) else GROUPS[entry["include-group"]]
    for dependency in map(Requirement, needed):
        assert locked[canonicalize_name(dependency.name)] in dependency.specifier, dependency


def test_the_sdk_and_its_exporters_can_only_be_of_one_release() -> None:
    """Others install and run together without a warning, but give label values the wrong names."""
    needed = map(Requirement, chain(PROJECT["dependencies"], *EXTRAS.values()))
    parts = ("opentelemetry-sdk", "opentelemetry-exporter")
    [(release,)] = {tuple(each.specifier) for each in needed if each.name.startswith(parts)}
    assert re.fullmatch(r"~=\d+\.\d+\.\d+", str(release))
    assert "opentelemetry-exporter-prometheus" not in PINNED


def test_alone_the_image_listens_where_a_published_port_leads() -> None:
    variables = image_variables().items()
    names = {name.removeprefix(ENV_PREFIX).lower(): value for name, value in variables if ENV_PREFIX in name}
    [port] = re.findall(r"EXPOSE (\d+)", DOCKERFILE.read_text())
    chosen = Settings(**names)  # type: ignore[arg-type]
    assert chosen.listen == f"[::]:{port}"


def test_the_default_image_is_compiled_and_only_a_change_of_the_package_compiles_it_again() -> None:
    assert "COPY --from=compiler /dist/*.whl /tmp/" in image_steps()
    before, compiles, _ = "\n".join(image_steps("compiler")).partition("HATCH_BUILD_HOOKS_ENABLE=true")
    assert compiles
    assert re.findall(r"^COPY (\S+)", before, re.M) == ["pyproject.toml", "deploy/wheel", "cacheservice"]


def test_the_image_has_bytecode_of_the_standard_library_and_of_all_packages(tmp_path: Path) -> None:
    """Runs the image's command on two small folders that stand for these."""
    while_writable = "\n".join(image_steps()).partition("\nUSER ")[0]
    [command] = re.findall(r"^RUN (.*compileall.*)", while_writable, re.M)
    packages = [tmp_path / name / "package" for name in ("stdlib", "venv")]
    for package in packages:
        package.mkdir(parents=True)
        (package / "module.py").touch()
    command = command.replace('sysconfig.get_path("stdlib")', '"stdlib"').replace("/opt/venv", "venv")
    path = str(Path(sys.executable).parent)
    subprocess.run(["/bin/sh", "-c", command], cwd=tmp_path, env={"PATH": path}, check=True, timeout=60)
    for package in packages:
        assert (package / f"__pycache__/module.{sys.implementation.cache_tag}.pyc").exists()
