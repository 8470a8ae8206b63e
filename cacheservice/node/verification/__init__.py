"""Verification of hits: has callers load some cached values again, to find stale ones."""
