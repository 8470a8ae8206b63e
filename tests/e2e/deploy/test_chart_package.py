"""The script with which a release packages the Helm chart."""

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.e2e.deploy.rendering import CHART, Tool, charted, the_pod

SCRIPT = CHART.parent / "package.sh"
REPOSITORY = "registry.example.com:5000/some-team/cache_service"


def package(
    tool: Tool, repository: str, folder: Path, script: Path = SCRIPT
) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PATH": f"{Path(tool('helm')).parent}{os.pathsep}{os.environ['PATH']}"}
    command = [str(script), repository, str(folder)]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60)


def test_the_package_differs_from_the_chart_only_in_its_default_image(tool: Tool, tmp_path: Path) -> None:
    values = (CHART / "values.yaml").read_text()
    done = package(tool, REPOSITORY, tmp_path)
    assert done.returncode == 0, done.stderr
    assert (CHART / "values.yaml").read_text() == values

    [archive] = tmp_path.iterdir()
    packaged = charted(tool, chart=archive)
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    assert the_pod(packaged)[1]["image"] == f"{REPOSITORY}:{version}"
    assert packaged == charted(tool, "--set", f"image.repository={REPOSITORY}")


@pytest.mark.parametrize("repository", ["", "example.com/Team/cache", "example.com/cache:0.1.0", "a&b"])
def test_an_invalid_repository_is_refused(tool: Tool, tmp_path: Path, repository: str) -> None:
    done = package(tool, repository, tmp_path)
    assert done.returncode != 0
    assert "in lower case and without a tag" in done.stderr
    assert not any(tmp_path.iterdir())


def test_nothing_is_packaged_if_the_default_cannot_be_replaced(tool: Tool, tmp_path: Path) -> None:
    copy = shutil.copytree(CHART.parent, tmp_path / "helm")
    values = copy / CHART.name / "values.yaml"
    values.write_text(json.dumps(yaml.safe_load(values.read_text())))
    done = package(tool, REPOSITORY, tmp_path / "dist", copy / SCRIPT.name)
    assert done.returncode != 0
    assert "found no image.repository" in done.stderr
    assert not (tmp_path / "dist").exists()
