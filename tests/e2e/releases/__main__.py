"""Writes the archive of a commit: a backup, and the data folders of a crashed and a stopped node."""

import subprocess
import sys
import tarfile
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.e2e.releases import EARLY, LATE, fill, fill_compressed, start


def anonymous(info):
    return info.replace(uid=0, gid=0, uname="", gname="", deep=False)


commit = sys.argv[1]
with (
    TemporaryDirectory() as name,
    tarfile.open(Path(__file__).with_name(f"{commit}.tar.xz"), "x:xz") as archive,
):
    folder = Path(name)
    packed = subprocess.check_output(["git", "archive", commit, "cacheservice"])
    subprocess.run(["tar", "--extract", "--directory", folder], input=packed, check=True)
    for end in ("crashed", "stopped"):
        with start(folder / end, folder) as cluster:
            fill(cluster, EARLY)
            fill_compressed(cluster)
            cluster.nodes[0].snapshot()
            fill(cluster, LATE)
            if end == "crashed":
                backup = ["-m", "cacheservice", "backup", "backup", "--target", cluster.addresses[0]]
                subprocess.run([sys.executable, *backup], cwd=folder, check=True)
                cluster.kill()
            else:
                assert cluster.stop() == [0]
    for part in ("backup", "crashed", "stopped"):
        archive.add(folder / part, part, filter=anonymous)
