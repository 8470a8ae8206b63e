"""What is compiled follows from the tree: of the folders that each key passes, all files without a coroutine.

In a trial, a compiled coroutine continued after it had been cancelled (docs/performance.md).
"""

from __future__ import annotations

import ast
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PASSED_BY_EACH_KEY = (
    "clock.py",
    "ring.py",
    "client/batching",
    "client/cluster",
    "client/spans.py",
    "client/sync/direct_reads.py",
    "client/values/keys.py",
    "compressed.py",
    "http2",
    "limits.py",
    "namespace.py",
    "node",
    "server/codecs",
    "server/peers",
    "server/rpc",
    "server/services",
    "server/telemetry/observed_methods.py",
    "server/telemetry/slow_calls.py",
    "server/telemetry/timing.py",
    "store",
    "wire_format.py",
)
LEFT_OUT = {"node/snapshots/companions.py", "server/codecs/gossip.py"}
"""No key passes them, and mypyc 2.4.1 fails on the second."""


def is_compiled(path: Path) -> bool:
    """Not what waits, nor what says no more than its docstring. Without what a package hands on its callers
    would be compiled as if nothing was known of it."""
    tree = ast.parse(path.read_text())
    return len(tree.body) > 1 and not any(isinstance(node, ast.AsyncFunctionDef) for node in ast.walk(tree))


def test_what_each_key_passes_is_compiled_unless_it_waits() -> None:
    package = ROOT / "cacheservice"
    files = [
        file
        for place in PASSED_BY_EACH_KEY
        for file in ([package / place] if place.endswith(".py") else (package / place).rglob("*.py"))
    ]
    names = {str(file.relative_to(package)) for file in files if is_compiled(file)}
    expected = {f"/cacheservice/{name}" for name in names - LEFT_OUT}
    hooks = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert sorted(hooks["hooks"]["mypyc"]["include"]) == sorted(expected)
