"""Builds the adapters of this repository's clients."""

import fcntl
import sys
from collections.abc import Callable

from tests.e2e import go_program, java_program, ts_package


def python() -> list[str]:
    return [sys.executable, "-m", "clients.conformance.python_adapter"]


def go(name: str = "adapter") -> list[str]:
    """`go tool` would ignore the compiler flags in GOFLAGS, and so compile gRPC a second time."""
    program = str(go_program.ROOT / f"build/go-{name}")
    with open(__file__) as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # Tests run in several processes.
        go_program.go("build", "-o", program, f"./internal/{name}")
    return [program]


def typescript() -> list[str]:
    return ["node", str(ts_package.build() / "test/adapter.js")]


def java(main: str = "ConformanceAdapter") -> list[str]:
    return java_program.command(main)


BUILDERS: dict[str, Callable[[], list[str]]] = {"python": python, "go": go, "typescript": typescript}
"""By language, a function that builds the adapter and returns its command."""
MAVEN_BUILDERS: dict[str, Callable[[], list[str]]] = {"java": java}
"""The same for the adapters that need Maven. They run only if ADAPTERS names them."""
