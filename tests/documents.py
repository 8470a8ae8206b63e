"""Parses the code blocks in the documentation, and runs them as a reader would.

What a block is for follows from its language:

    python   a program
    sh       commands, one after the other
    console  commands after "$ ", and below each what it prints
    toml     a node's settings
    ini      a unit of systemd
    yaml     objects of Kubernetes
    ts       the parts of one program, which tests/e2e/languages/test_ts_package.py runs
    go, java quoted from tested files
    text     is not run

In the guides with tabs, tests/e2e/languages/test_guide_samples.py runs the blocks in go, ts and java.

A comment on the line before the block, which readers do not see, says what else there is to know:
<!-- background --> of commands that run until they are stopped, <!-- file: NAME --> of what is written into a
file, and <!-- not run: REASON --> of what is only checked.
"""

import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from cacheservice.status import RUNBOOK
from cacheservice.testing import wait_until
from cacheservice.testing.processes import DEADLINE_SECONDS
from tests.e2e.processes import PATIENT_VARIABLES

ROOT = Path(__file__).resolve().parents[1]
PORTS = 30
"""Number of ports from 7700 on that are replaced by free ones when samples run."""

_BLOCK = re.compile(
    r"^(?:<!-- (?P<mark>[^\n]+) -->\n)?```(?P<language>\w*)\n(?P<code>.*?)^```$", re.MULTILINE | re.DOTALL
)
_PROGRAM = re.compile(r"(?:^|[|;&(] *)(?:\w+=\S* )*([\w./-]+)")
_NOT_HERE = {
    "apt": "the network",
    "docker": "a Docker daemon",
    "git": "a repository to change",
    "go": "the network",
    "helm": "a Kubernetes cluster",
    "kind": "a Docker daemon",
    "kubectl": "a Kubernetes cluster",
    "pip": "the network",
    "sudo": "root",
    "systemctl": "systemd",
}
"""Programs that samples may call and tests must not, with what they need."""
_READY = re.compile(r" ready node=|nodes? ready, |median latency\n +1 |celery@\S+ ready")
_TOKEN = r"[\w+/]{22}=="
_VARYING = re.compile(_TOKEN + r"|(?<![\d.,])(?:\d{5,}|\d+\.\d+)(?![\d%]|[.,]\d)")
"""Versions, process ids, seconds and the like: other numbers each time."""


@dataclass(frozen=True)
class Block:
    page: str
    line: int
    language: str
    mark: str
    code: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def commands(self) -> list[str]:
        """The shell commands in it, each on one line."""
        joined = self.code.replace("\\\n", " ")
        if self.language == "console":
            return re.findall(r"^\$ (.+)$", joined, re.MULTILINE)
        lines = joined.splitlines() if self.language == "sh" else []
        return [line for line in lines if line.strip() and not line.lstrip().startswith("#")]

    @property
    def file(self) -> str:
        """The file that it is written into, if that is all."""
        return self.mark.removeprefix("file: ") if self.mark.startswith("file: ") else ""

    @property
    def not_run(self) -> str:
        """Why it is only checked; empty when it is run."""
        if self.mark.startswith("not run: "):
            return self.mark.removeprefix("not run: ")
        words = [word for command in self.commands for word in _PROGRAM.findall(command)]
        programs = {word.rpartition("/")[2] for word in words}
        return next((f"needs {needs}" for program, needs in _NOT_HERE.items() if program in programs), "")


def blocks_of(page: Path) -> list[Block]:
    text = page.read_text()
    return [
        Block(
            str(page.relative_to(ROOT)),
            text.count("\n", 0, found.start("code")),
            found["language"],
            found["mark"] or "",
            found["code"],
        )
        for found in _BLOCK.finditer(text)
    ]


def runbook_entries() -> dict[str, str]:
    """Returns the text of each entry of the runbook, by its anchor."""
    entries = [each.partition("\n") for each in (ROOT / RUNBOOK).read_text().split("\n### ")[1:]]
    return {title.lower().replace(" ", "-"): text for title, _, text in entries}


def environment() -> dict[str, str]:
    """Returns the variables of all samples: long timeouts, and no sign that they run within `make test`."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("CACHESERVICE_") and name not in ("MAKEFLAGS", "MAKELEVEL", "MFLAGS")
    }
    return inherited | PATIENT_VARIABLES


class Reader:
    """Runs the blocks of one page, in a folder that has what the repository has.

    It changes only time limits and addresses: ports from 7700 on are free ones, and 10.0.0.1 is 127.0.0.1.
    Lease tokens and large numbers that a command prints, such as process ids, take the place of the
    document's in later commands. `launchers` is the folder with `python`, usually that of a fork server.
    """

    def __init__(self, folder: Path, first_port: int, launchers: Path) -> None:
        self._folder = folder
        _copy_top_level(folder)
        self._first_port = first_port
        self._numbers: dict[str, str] = {}
        self._background: list[tuple[subprocess.Popen[bytes], Path]] = []
        programs = [launchers, Path(sys.executable).parent, ROOT / ".venv-proto" / "bin", ROOT / ".tools"]
        self._environment = {
            **environment(),
            "PATH": os.pathsep.join([*map(str, programs), os.environ["PATH"]]),
            "BASE_PORT": str(self._first_port),
            "CACHESERVICE_TARGET": f"127.0.0.1:{self._first_port}",
        }

    def run(self, block: Block) -> None:
        _copy_named_folders(block, self._folder)
        if block.mark == "background":
            self._start(block)
        elif block.file:
            (self._folder / block.file).write_text(self._here(block.code))
        elif block.language == "python":
            self._run_program(block)
        elif block.language == "console":
            self._run_console(block)
        else:
            done = self._shell(self._here(block.code))
            assert done.returncode == 0, f"{block}:\n{done.stdout}"

    def close(self) -> None:
        for process, _ in self._background:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGTERM)
        for process, _ in self._background:
            try:
                process.wait(DEADLINE_SECONDS)
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def _run_program(self, block: Block) -> None:
        program = self._folder / "sample.py"
        program.write_text(self._here(block.code))
        done = self._shell(f"python {program.name}")
        assert done.returncode == 0, f"{block}:\n{done.stdout}"
        printed = iter(done.stdout.splitlines())
        for expected in re.findall(r"^ *print\(.*\)  # (.+)$", block.code, re.MULTILINE):
            assert expected in printed, f"{block} does not print {expected}:\n{done.stdout}"

    def _run_console(self, block: Block) -> None:
        for part in re.split(r"^\$ ", block.code, flags=re.MULTILINE)[1:]:
            command, output = _split(part)
            done = self._shell(self._here(command))
            self._compare(f"{block}: {command}", output, done.stdout)

    def _start(self, block: Block) -> None:
        """Starts each command, and waits until all say that they are ready."""
        parts = [(command, "") for command in block.commands]
        if block.language == "console":
            parts = [_split(part) for part in re.split(r"^\$ ", block.code, flags=re.MULTILINE)[1:]]
        started: list[tuple[subprocess.Popen[bytes], Path]] = []
        for command, _ in parts:
            log = self._folder / f"background-{len(self._background)}.log"
            with log.open("wb") as file:
                process = subprocess.Popen(
                    ["bash", "-c", self._here(command)],
                    cwd=self._folder,
                    env=self._environment,
                    stdin=subprocess.DEVNULL,
                    stdout=file,
                    stderr=file,
                    start_new_session=True,
                )
            started.append((process, log))
            self._background.append((process, log))
        for (command, output), (process, log) in zip(parts, started, strict=True):

            def is_ready(process: subprocess.Popen[bytes] = process, log: Path = log) -> bool:
                assert process.poll() is None, f"{block} ended:\n{log.read_text()}"
                return _READY.search(log.read_text()) is not None

            wait_until(is_ready, f"{block} is ready")
            if output:
                self._compare(f"{block}: {command}", output, log.read_text())

    def _shell(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=self._folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=3 * DEADLINE_SECONDS,
            check=False,
        )

    def _here(self, code: str) -> str:
        """Replaces the sample's addresses, versions and process ids with those of this run."""
        code = re.sub(r"\b10\.0\.0\.(\d+)\b", r"127.0.0.\1", code)
        code = re.sub(r"\b77([012]\d)\b", lambda port: str(self._first_port + int(port[1])), code)
        return re.sub(_TOKEN + r"|\b\d{5,}\b", lambda number: self._numbers.get(number[0], number[0]), code)

    def _compare(self, what: str, expected: str, printed: str) -> None:
        """Asserts that the output matches, ignoring whitespace and numbers that vary; see `_pattern`."""
        plain = _plain(self._here(expected))
        found = re.fullmatch(_pattern(plain), _plain(printed))
        assert found, f"{what}\nshould print\n{expected}\nand prints\n{printed}"
        self._numbers |= dict(zip(_VARYING.findall(plain), found.groups(), strict=True))


def _copy_top_level(folder: Path) -> None:
    """Copies the top-level files, so that samples cannot change them. Installed tools are linked."""
    for entry in ROOT.iterdir():
        if entry.name in (".venv", ".venv-proto", ".tools"):
            (folder / entry.name).symlink_to(entry)
        elif entry.is_file():
            shutil.copy2(entry, folder)
    # Old enough for make not to install from here.
    os.utime(folder / "pyproject.toml", (0, 0))


def _copy_named_folders(block: Block, folder: Path) -> None:
    """Copies the folders of the repository in which the block names a path."""
    for name in re.findall(r"(\w+)/", block.code):
        if name not in ("build", "dist") and (ROOT / name).is_dir() and not (folder / name).exists():
            # Without the files that other processes are about to rename in __pycache__.
            shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("*.pyc.*"))


def _split(part: str) -> tuple[str, str]:
    """A command, which may go on after a backslash, and what it prints."""
    found = re.match(r"((?:.*\\\n)*.*)\n", part)
    assert found
    return found[1], part[found.end() :]


def _plain(text: str) -> str:
    lines = (" ".join(line.split()) for line in text.splitlines())
    return "".join(f"{line}\n" for line in lines if line)


def _pattern(expected: str) -> str:
    """Matches the text with any numbers in place of those that vary; "..." stands for any lines."""
    pattern = ""
    for line in expected.splitlines():
        fixed = map(re.escape, _VARYING.split(line))
        pattern += r"(?:.*\n)*?" if line == "..." else rf"({_TOKEN}|\d[\d.]*)".join(fixed) + r"\n"
    return pattern
