"""Sampled statistics about the operations on one node: traffic counters and hot keys."""
