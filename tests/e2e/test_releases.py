"""What releases have stored opens whole."""

import subprocess
import sys
import tarfile

import pytest

from tests.e2e.releases import ARCHIVES, check, start


@pytest.fixture(params=ARCHIVES, ids=lambda each: each.name)
def written_at(request, tmp_path):
    with tarfile.open(request.param) as archive:
        archive.extractall(tmp_path, filter="tar")
    return (tmp_path / "backup").stat().st_mtime


def test_each_release_has_an_archive(pytestconfig):
    baseline = (pytestconfig.rootpath / "proto/BASELINE").read_text()
    assert {"776b0c3a", baseline[:8]} <= {each.name[:8] for each in ARCHIVES}


@pytest.mark.parametrize("end", ["stopped", "crashed"])
def test_a_data_folder_opens(tmp_path, written_at, end):
    # The log of write intents is only trusted until its machine restarts.
    with start(tmp_path / end, restore_after_crash=end == "crashed") as cluster:
        check(cluster, written_at)


def test_a_backup_opens(tmp_path, written_at):
    with start(tmp_path / "new") as cluster:
        restore = ["-m", "cacheservice", "restore", tmp_path / "backup", "--target", cluster.addresses[0]]
        subprocess.run([sys.executable, *restore], check=True)
        check(cluster, written_at)
