"""Moves entries to their new owners after a ring change."""
