"""The error for a benchmark that cannot run on this machine."""

from __future__ import annotations


class BenchmarkImpossible(Exception):
    """Something that the benchmark needs is not on this machine."""
