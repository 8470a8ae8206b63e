"""`cacheservice follow` as a process."""

import subprocess
import sys
from contextlib import suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Self

from cacheservice.testing.processes import free_port, wait_until
from cacheservice.testing.reaper import doomed_group


class FollowerProcess:
    """Starts a follower, which logs to a file beside the mapping. As a context manager, kills it."""

    def __init__(self, url: str, mapping: Path, target: str, *flags: str) -> None:
        self.http_port = free_port()
        self.log = mapping.with_name(f"follower-{self.http_port}.log")
        command = [sys.executable, "-m", "cacheservice", "follow", url, f"--mapping={mapping}", *flags]
        command += [f"--target={target}", f"--http-listen=127.0.0.1:{self.http_port}"]
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(command, stdout=log, stderr=log, process_group=doomed_group())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def wait_ready(self) -> None:
        wait_until(self._is_ready, "the follower to be ready", 60)

    def get(self, path: str) -> tuple[int, str]:
        """Returns the status and the body of an HTTP request."""
        connection = HTTPConnection("127.0.0.1", self.http_port, timeout=20)
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def _is_ready(self) -> bool:
        if self.process.poll() is not None:
            raise RuntimeError(self.log.read_text())
        with suppress(OSError):
            return self.get("/readyz")[0] == 200
        return False
