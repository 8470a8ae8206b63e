"""Snapshots and imports."""
