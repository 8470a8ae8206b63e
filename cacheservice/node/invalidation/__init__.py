"""Invalidations by tag and prefix, and gradual flushes, across all nodes."""
