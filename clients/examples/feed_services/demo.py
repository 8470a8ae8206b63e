"""Starts three nodes and the four services, and sends them some posts. `make demo-feed` runs it."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from urllib.parse import urlencode

from cacheservice.testing import ProcessCluster, wait_until

HERE = Path(__file__).resolve().parent
CLIENTS = HERE.parents[1]
POSTS = [("ada", "Hello"), ("ada", "Hello"), ("eve", "Buy now!"), ("ada", "Four languages, one cache")]


@dataclass
class Service:
    process: subprocess.Popen[bytes]
    log: Path

    def lines(self) -> list[str]:
        """Returns the whole lines that it has printed. Raises if it has ended."""
        if self.process.poll() is not None:
            raise RuntimeError(f"the {self.log.stem} has ended with the status {self.process.returncode}")
        return self.log.read_text().split("\n")[:-1]

    @property
    def address(self) -> str:
        with self.log.open() as log:
            return log.readline().split()[1]

    def request(self, path: str, **form: str) -> tuple[int, Any]:
        """Sends a GET, or a POST of the form. Returns the status, and the JSON or the error's text."""
        with closing(HTTPConnection(self.address, timeout=120)) as connection:
            headers = {"content-type": "application/x-www-form-urlencoded"}
            connection.request("POST" if form else "GET", path, urlencode(form) or None, headers)
            response = connection.getresponse()
            body = response.read().decode().strip()
        return response.status, json.loads(body) if response.status < 300 else body


def build(folder: Path) -> dict[str, list[str | Path]]:
    """Returns each service's command. The clients come from this repository instead of a registry."""
    subprocess.run(["go", "build", "-o", folder, HERE / "writer.go"], cwd=CLIENTS / "go", check=True)
    (folder / "node_modules").mkdir()
    (folder / "node_modules/cacheservice").symlink_to(CLIENTS / "typescript")
    java = CLIENTS / "java/client/target"
    class_path = os.pathsep.join([str(java / "classes"), (java / "class-path.txt").read_text()])
    no_warnings = ["--enable-native-access=ALL-UNNAMED", "--sun-misc-unsafe-memory-access=allow"]
    return {
        "writer": [folder / "writer"],
        "leaderboard": ["java", *no_warnings, "-cp", class_path, HERE / "leaderboard/Leaderboard.java"],
        "server": ["node", shutil.copy(HERE / "server.mts", folder)],
        "moderator": [sys.executable, HERE / "moderator.py"],
    }


@contextmanager
def running(addresses: list[str], folder: Path) -> Iterator[dict[str, Service]]:
    """Builds and starts the services in the folder, and yields them when all are ready."""
    variables = {"TIMEOUT_SECONDS": "3", **os.environ, "CACHE": ",".join(addresses)}
    services = {}
    with ExitStack() as stack:
        for name, command in build(folder).items():
            log = folder / f"{name}.log"
            with log.open("w") as output:
                process = stack.enter_context(subprocess.Popen(command, env=variables, stdout=output))
            stack.callback(process.kill)
            services[name] = Service(process, log)
        wait_until(lambda: all(each.lines() for each in services.values()), "the services are ready")
        yield services


def show(writer: Service, server: Service, moderator: Service) -> None:
    for author, text in POSTS:
        print("Go writes:", *writer.request("/posts", author=author, text=text))
    wait_until(lambda: "invalidated 2" in moderator.lines(), "the spam is invalidated")
    print("Python has invalidated post 2.")
    wait_until(lambda: sum(score for _, score in server.request("/leaderboard")[1]) == 3, "all posts count")
    print("Java has counted:", server.request("/leaderboard")[1])
    print("Node.js serves:", server.request("/feed")[1])
    print(f"\nTry it:\n  curl -d author=bob -d text=Hi http://{writer.address}/posts")
    print(f"  curl http://{server.address}/feed http://{server.address}/leaderboard")


if __name__ == "__main__":
    with (
        suppress(KeyboardInterrupt, EOFError),
        TemporaryDirectory() as scratch,
        ProcessCluster(3) as cluster,
        running(cluster.addresses, Path(scratch)) as started,
    ):
        show(started["writer"], started["server"], started["moderator"])
        print(f"  kill -9 {cluster.nodes[0].process.pid}  # a node crashes, and the services go on")
        input("Press Enter to stop.\n")
