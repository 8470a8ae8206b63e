"""The memory and the settings that a build's Helm chart gives to a pod with the production values."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.harness.servers import AS_IN_THE_IMAGE

_SETTINGS = "MEMORY_LIMIT MAX_MEMORY NAMESPACES POLICY REDIS_SCRIPTS DRAIN_SECONDS WARMUP_TIMEOUT_SECONDS"
"""Those that do not depend on Kubernetes."""


class Pod(NamedTuple):
    limit: int
    """In bytes."""
    variables: dict[str, str]


def production_pod(build: Path, values: str = "") -> Pod:
    """`values` are as for Helm's --set."""
    chart = build / "deploy/helm/cacheservice"
    command = [shutil.which("helm") or ".tools/helm", "template", chart, "--kube-version", "1.34.0"]
    command += ["--values", chart / "values-production.yaml", "--set", values]
    text = subprocess.check_output([*command, "--show-only", "templates/statefulset.yaml"], text=True)
    found = re.findall(rf"name: (CACHESERVICE_(?:{_SETTINGS.replace(' ', '|')}))\s+value: (.*)", text)
    variables = {name: json.loads(value) for name, value in found}
    [mib] = map(int, re.findall(r"limits:\s+memory: (\d+)Mi", text))
    return Pod(mib << 20, variables | AS_IN_THE_IMAGE)


def peak_bytes(pid: int) -> int:
    """Returns the peak resident size of a process plus those of its children, such as Lua's."""
    total = 0
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            status = dict(re.findall(r"(\w+):\s+(\d+)", (path / "status").read_text()))
            if str(pid) in (status["Pid"], status["PPid"]):
                total += 1024 * int(status.get("VmHWM", 0))
    return total
