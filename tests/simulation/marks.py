"""Which simulations CI has no time for."""

import os
from collections.abc import Iterable
from typing import Any

import pytest

SEEDS = int(os.environ.get("SEEDS", "200"))
"""Scales the number of stories in `make simulate`."""


def in_simulation(values: Iterable[int]) -> list[Any]:
    """Parameters that only `make simulate` runs."""
    return [pytest.param(value, marks=pytest.mark.simulation) for value in values]
