"""Builds the adapters of this repository's clients."""

from __future__ import annotations

import sys
from collections.abc import Callable


def python() -> list[str]:
    return [sys.executable, "-m", "clients.conformance.python_adapter"]


BUILDERS: dict[str, Callable[[], list[str]]] = {"python": python}
"""By language, a function that builds the adapter and returns its command."""
