"""Puts what the nodes know about misses, stale hits and single keys into words, for commands and the page."""
