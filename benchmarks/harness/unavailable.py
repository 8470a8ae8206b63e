"""The error for a benchmark that cannot run on this machine."""


class BenchmarkImpossible(Exception):
    """Something that the benchmark needs is not on this machine."""
