"""Writes an RDB file for the tests: `python -m tests.e2e.importers.write_sample PROGRAM NAME`."""

import sys
import tempfile
from pathlib import Path

from tests.e2e.importers.servers import RedisProcess, fill

SAMPLES = Path(__file__).parent / "samples"


def main(program: str, name: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        server = RedisProcess(Path(folder), program)
        try:
            # One connection, so that SELECT holds.
            fill(server.client.client())
            server.client.save()
        finally:
            server.stop()
        (SAMPLES / f"{name}.rdb").write_bytes(Path(folder, "dump.rdb").read_bytes())


if __name__ == "__main__":
    main(*sys.argv[1:])
