"""Traces, metrics and latencies, for both nodes and clients."""
