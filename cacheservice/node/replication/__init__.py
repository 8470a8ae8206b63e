"""Replicates writes, and repairs what replicas have missed, dropped, or written during a partition."""
