"""The parts of the benchmark near_cache."""
