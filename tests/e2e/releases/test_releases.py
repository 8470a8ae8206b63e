"""What releases have stored opens whole."""

import subprocess
import sys
import tarfile
from functools import partial

import pytest

from cacheservice.persistence import intent_log
from tests.e2e.releases import ARCHIVES, check, records, start

WITHOUT_RECORDS = ("776b0c3a", "56727c50")
PARTS = [
    *((each, "") for each in ARCHIVES),
    *((each, "records") for each in ARCHIVES if not each.name.startswith(WITHOUT_RECORDS)),
]


@pytest.fixture(params=PARTS, ids=lambda each: f"{each[0].name[:8]}/{each[1]}")
def stored(request, tmp_path):
    """The folder with a part of an archive, and the check of a cluster that has opened it."""
    path, part = request.param
    with tarfile.open(path) as archive:
        archive.extractall(tmp_path, filter="tar")
    written_at = (tmp_path / part / "backup").stat().st_mtime
    return tmp_path / part, partial(records.check if part else check, written_at=written_at)


def test_each_release_has_an_archive(pytestconfig):
    baseline = (pytestconfig.rootpath / "proto/BASELINE").read_text()
    assert {*WITHOUT_RECORDS, "3764d6d8", baseline[:8]} <= {each.name[:8] for each in ARCHIVES}


@pytest.mark.parametrize("end", ["stopped", "crashed"])
def test_a_data_folder_opens(stored, end):
    folder, check_contents = stored
    # A log of write intents that was not closed is only trusted in the boot that has written it.
    for path in (folder / "crashed").rglob("intents"):
        data = bytearray(path.read_bytes())
        data[intent_log._BOOT] = intent_log._boot()
        path.write_bytes(data)
    with start(folder / end, restore_after_crash=end == "crashed") as cluster:
        check_contents(cluster)


def test_a_backup_opens(stored):
    folder, check_contents = stored
    with start(folder / "new") as cluster:
        restore = ["-m", "cacheservice", "restore", folder / "backup", "--target", cluster.addresses[0]]
        subprocess.run([sys.executable, *restore], check=True)
        check_contents(cluster)
