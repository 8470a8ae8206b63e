"""The memory and the settings that a build's Helm chart gives to a pod with the production values."""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.unavailable import BenchmarkImpossible
from cacheservice.testing.memory_group import MemoryGroup

_SETTINGS = "MEMORY_LIMIT MAX_MEMORY NAMESPACES POLICY REDIS_SCRIPTS DRAIN_SECONDS WARMUP_TIMEOUT_SECONDS"
"""Those that do not depend on Kubernetes."""
_numbers = count()


class Pod(NamedTuple):
    limit: int
    """In bytes."""
    variables: dict[str, str]

    @contextmanager
    def container(self) -> Iterator[tuple[str, ...]]:
        """Yields the prefix that runs a command in a control group of its own, which has the pod's limit."""
        try:
            group = MemoryGroup(f"cs{os.getpid()}p{next(_numbers)}", self.limit)
        except OSError as problem:
            raise BenchmarkImpossible(f"needs control groups that limit memory: {problem}") from None
        try:
            yield "sh", "-ec", 'echo $$ > "$0"; exec "$@"', str(group.processes)
        finally:
            group.close()


def production_pod(build: Path, values: str = "") -> Pod:
    """`values` are as for Helm's --set."""
    chart = build / "deploy/helm/cacheservice"
    command = [shutil.which("helm") or ".tools/helm", "template", chart, "--kube-version", "1.34.0"]
    command += ["--values", chart / "values-production.yaml", "--set", values]
    text = subprocess.check_output([*command, "--show-only", "templates/statefulset.yaml"], text=True)
    found = re.findall(rf"name: (CACHESERVICE_(?:{_SETTINGS.replace(' ', '|')}))\s+value: (.*)", text)
    variables = {name: json.loads(value) for name, value in found}
    [mib] = map(int, re.findall(r"limits:\s+memory: (\d+)Mi", text))
    return Pod(mib << 20, variables)


def peak_bytes(pid: int) -> int:
    """Returns the peak resident size of a process plus those of its children, such as Lua's.

    It leaves out mapped files, which the kernel reclaims before it kills.
    """
    total = 0
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            status = dict(re.findall(r"(\w+):\s+(\d+)", (path / "status").read_text()))
            if str(pid) in (status["Pid"], status["PPid"]):
                total += 1024 * (int(status.get("VmHWM", 0)) - int(status.get("RssFile", 0)))
    return total
