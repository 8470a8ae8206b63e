"""All files on the hot path are compiled, except those with a coroutine.

In a trial, a compiled coroutine continued after it had been cancelled (docs/design/batching.md).
"""

from __future__ import annotations

import ast
import sys
import tomllib
from pathlib import Path

import pytest

from cacheservice.node.counters import format_integer
from cacheservice.resp.protocol import encode

ROOT = Path(__file__).resolve().parents[2]
HOT_PATH = (
    "client/aio",
    "client/batching",
    "client/cluster",
    "client/sync/driver.py",
    "client/sync/session.py",
    "client/telemetry.py",
    "client/values/keys.py",
    "clock.py",
    "compressed.py",
    "frontends/grpc/exchange.py",
    "frontends/grpc/unary.py",
    "frontends/resp/batches.py",
    "frontends/resp/clients.py",
    "frontends/resp/connection.py",
    "frontends/resp/errors.py",
    "frontends/resp/output.py",
    "frontends/resp/registry.py",
    "frontends/resp/requests.py",
    "latency.py",
    "limits.py",
    "names.py",
    "namespace.py",
    "node",
    "persistence/blocks.py",
    "resp",
    "ring.py",
    "rpc",
    "server/admission.py",
    "server/codecs",
    "server/control",
    "server/gateway.py",
    "server/peers",
    "server/telemetry/redis_stats.py",
    "server/telemetry/slow_calls.py",
    "server/telemetry/timing.py",
    "store",
    "wire_format.py",
)
LEFT_OUT = {
    "client/batching/abandoned.py",
    "node/cluster/availability.py",
    "node/cluster/configuration.py",
    "node/cluster/flushes.py",
    "node/cluster/joining.py",
    "node/cluster/quorums.py",
    "node/cluster/succession.py",
    "resp/glob.py",
    "resp/lua/interpreter.py",
    "resp/lua/worker.py",
    "resp/scripting.py",
    "server/codecs/configuration.py",
    "server/codecs/export.py",
    "server/codecs/gossip.py",
    "server/codecs/regions.py",
}
"""Not on the path of a key, or they hand whole batches to compiled files. mypyc 2.4.1 fails on gossip.py."""


def is_compiled(path: Path) -> bool:
    """Whether the file has code and no coroutine. A package's re-exports count: mypyc needs their types."""
    tree = ast.parse(path.read_text())
    return len(tree.body) > 1 and not any(isinstance(node, ast.AsyncFunctionDef) for node in ast.walk(tree))


@pytest.mark.slow
def test_what_each_key_passes_is_compiled_unless_it_waits() -> None:
    package = ROOT / "cacheservice"
    files = [
        file
        for place in HOT_PATH
        for file in ([package / place] if place.endswith(".py") else (package / place).rglob("*.py"))
    ]
    names = {str(file.relative_to(package)) for file in files if is_compiled(file)}
    expected = {f"/cacheservice/{name}" for name in names - LEFT_OUT}
    hooks = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert sorted(hooks["hooks"]["mypyc"]["include"]) == sorted(expected)


def test_formatting_leaks_no_large_integer() -> None:
    number = int("9" * 19)
    references = sys.getrefcount(number)
    assert encode(number, 2) == b":" + format_integer(number) + b"\r\n"
    assert sys.getrefcount(number) == references
