"""Tells clients when keys that they have read change: for near caches, and for CLIENT TRACKING."""
