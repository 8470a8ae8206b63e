"""Builds the adapters of this repository's clients."""

from __future__ import annotations

import sys
from collections.abc import Callable

from tests.e2e import go_program


def python() -> list[str]:
    return [sys.executable, "-m", "clients.conformance.python_adapter"]


def go() -> list[str]:
    """Go keeps the executable in its build cache, so concurrent test processes share it."""
    return [go_program.go("tool", "-n", "adapter").strip()]


BUILDERS: dict[str, Callable[[], list[str]]] = {"python": python, "go": go}
"""By language, a function that builds the adapter and returns its command."""
