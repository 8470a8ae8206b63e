"""Moves entries to their new owners after a ring change, and tracks which keys a node may serve."""
