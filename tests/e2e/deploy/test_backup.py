"""The chart's scheduled backup: its command against a real node."""

import os
import subprocess
import sys
from pathlib import Path

from cacheservice.testing import NodeProcess
from tests.e2e.deploy.rendering import Tool, charted, of_kind, rules


def test_old_files_are_deleted_only_after_a_backup_has_succeeded(tool: Tool, tmp_path: Path) -> None:
    made = charted(tool, "--set=backup.enabled=true,backup.keep=2")
    pod = of_kind(made, "CronJob")[0]["spec"]["jobTemplate"]["spec"]["template"]
    [ingress] = rules(made, "ingress", "cacheservice-nodes")
    assert {"podSelector": {"matchLabels": pod["metadata"]["labels"]}} in ingress["from"]

    def run(target: str) -> int:
        variables = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "CACHESERVICE_TARGET": target}
        command = pod["spec"]["containers"][0]["command"]
        return subprocess.run(
            command, cwd=tmp_path / "volume", env=os.environ | variables, timeout=100
        ).returncode

    folder = tmp_path / "volume" / "cacheservice"
    (folder / "partial").mkdir(parents=True)
    old = [folder / f"2020010{day}T000000Z.backup" for day in (1, 2, 3)]
    for file in (*old, folder / "partial/killed.backup"):
        file.touch()
    assert run("not:an:address") != 0
    assert sorted(folder.rglob("*.backup")) == old
    node = NodeProcess(tmp_path, "n1")
    try:
        assert run(node.address) == 0
    finally:
        node.kill()
    kept, new = sorted(folder.rglob("*.backup"))
    assert kept == old[-1]
    assert new.read_bytes().startswith(b"cacheservice backup")
