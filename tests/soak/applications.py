"""Runs the Wagtail site under gunicorn, and its Celery worker, with the DNS and the Secret of a pod."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPResponse
from pathlib import Path

from cacheservice.testing import free_port, wait_until
from cacheservice.testing.reaper import doomed_group
from tests.documents import ROOT
from tests.soak.release import NAME, NAMESPACE, WAIT_SECONDS, Release

SITE = Path(__file__).with_name("site")
_WORKER = "--app tasks worker --concurrency 1"
_WITH_RESOLVER = (
    "unshare",
    "--mount",
    "sh",
    "-ec",
    'mount --bind resolv.conf /etc/resolv.conf; exec "$@"',
    "sh",
)


class Applications:
    def __init__(
        self, stack: ExitStack, folder: Path, release: Release, complain: Callable[[str], None]
    ) -> None:
        """Installs and starts them. `stack` kills them."""
        folder.mkdir()
        self._folder, self._port, self._complain = folder, free_port(), complain
        self._shipped = folder / "shipped.txt"
        self._shipped.touch()
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder / "venv"], check=True)
        install = ("uv", "pip", "install", "--quiet", "--python", folder / "venv/bin/python")
        packages = ("--requirement", SITE / "requirements.txt", "--editable", ROOT)
        subprocess.run([sys.executable, "-m", *install, *packages], check=True)
        # They run in a namespace of their own, and use the address that the chart's notes give them.
        (folder / "resolv.conf").write_text(release.kubernetes.resolver_of("site"))
        self._environment = os.environ | {
            "CACHE_HOST": f"{NAME}.{NAMESPACE}",
            "CLIENT_SECRET": str(release.client_secret),
            "PYTHONPATH": os.pathsep.join(filter(None, [str(SITE), os.environ.get("PYTHONPATH")])),
            "SERVER_NAME": release.server_name,
        }
        self._programs: dict[str, subprocess.Popen[bytes]] = {}
        stack.callback(self._kill)
        self._start(
            "gunicorn",
            f"wsgi --preload --workers 2 --timeout 0 --no-control-socket --bind 127.0.0.1:{self._port}",
        )
        self._start("celery", _WORKER)
        wait_until(self._is_listening, "gunicorn listens", WAIT_SECONDS)

    def request(self, method: str, path: str, cookie: str = "") -> tuple[HTTPResponse, str]:
        """Returns the site's response, and its body."""
        with closing(HTTPConnection("localhost", self._port, timeout=WAIT_SECONDS)) as connection:
            connection.request(method, path, headers={"Cookie": cookie} if cookie else {})
            response = connection.getresponse()
            return response, response.read().decode()

    def shipped(self) -> set[int]:
        """The orders whose jobs the worker has run."""
        return set(map(int, self._shipped.read_text().split()))

    def broker_losses(self) -> int:
        """How often the worker has lost a connection, and so has restarted its consumer."""
        return (self._folder / "celery.log").read_text().count("Connection to broker lost")

    def revive(self) -> None:
        """Complains if the worker has exited, and starts it again."""
        if self._programs["celery"].poll() is not None:
            self._complain("Celery's worker has exited")
            self._start("celery", _WORKER)

    def processes(self) -> dict[str, list[int]]:
        """The process ids of each program, with its workers."""
        return {name: [each.pid, *_children(each.pid)] for name, each in self._programs.items()}

    def _start(self, name: str, arguments: str) -> None:
        with (self._folder / f"{name}.log").open("ab") as log:
            self._programs[name] = subprocess.Popen(
                [*_WITH_RESOLVER, self._folder / "venv/bin" / name, *arguments.split()],
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=doomed_group(),
            )

    def _is_listening(self) -> bool:
        for name, process in self._programs.items():
            assert process.poll() is None, (self._folder / f"{name}.log").read_text()
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def _kill(self) -> None:
        for process in (each for each in self._programs.values() if each.poll() is None):
            process.send_signal(signal.SIGSTOP)  # It would replace its workers.
            for worker in _children(process.pid):
                with suppress(ProcessLookupError):
                    os.kill(worker, signal.SIGKILL)
            process.kill()
            process.wait()


def _children(pid: int) -> list[int]:
    return list(map(int, subprocess.run(["pgrep", "-P", str(pid)], capture_output=True).stdout.split()))
