"""Builds the adapters of this repository's clients."""

from __future__ import annotations

import sys
from collections.abc import Callable

from tests.e2e import go_program, ts_package


def python() -> list[str]:
    return [sys.executable, "-m", "clients.conformance.python_adapter"]


def go() -> list[str]:
    """Go keeps the executable in its build cache, so concurrent test processes share it."""
    return [go_program.go("tool", "-n", "adapter").strip()]


def typescript() -> list[str]:
    return ["node", str(ts_package.build() / "test/adapter.js")]


BUILDERS: dict[str, Callable[[], list[str]]] = {"python": python, "go": go, "typescript": typescript}
"""By language, a function that builds the adapter and returns its command."""
