"""Scales property-based tests to the Hypothesis profile, which tests/conftest.py selects."""

from __future__ import annotations

from hypothesis import settings

FULL_EXAMPLES = 100
"""Examples per test in the profile `full`."""


def examples(full: int) -> int:
    """Returns `max_examples` for a test that runs `full` examples in the profile `full`."""
    return max(3, full * settings().max_examples // FULL_EXAMPLES)
