"""Servers, loads and data sets that several benchmarks use."""
