"""Writes the archive of a commit: a backup, and the data folders of a crashed and a stopped node."""

import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.e2e.releases import records, start, write


def anonymous(info):
    return info.replace(uid=0, gid=0, uname="", gname="", deep=False)


def store(source, target, write):
    target.mkdir()
    for end in ("crashed", "stopped"):
        with start(target / end, source) as cluster:
            write(cluster)
            if end == "crashed":
                backup = ["-m", "cacheservice", "backup", target / "backup", "--target", cluster.addresses[0]]
                subprocess.run([sys.executable, *backup], cwd=source, check=True)
                cluster.kill()
            else:
                assert cluster.stop() == [0]


commit = sys.argv[1]
with (
    TemporaryDirectory() as name,
    tarfile.open(Path(__file__).with_name(f"{commit}.tar.xz"), "x:xz") as archive,
):
    folder = Path(name)
    packed = subprocess.check_output(["git", "archive", commit, "cacheservice"])
    subprocess.run(["tar", "--extract", "--directory", folder], input=packed, check=True)
    store(folder, folder / "archive", write)
    store(folder, folder / "archive/records", records.write)
    for part in sorted((folder / "archive").iterdir()):
        archive.add(part, part.name, filter=anonymous)
