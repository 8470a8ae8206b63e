"""Snapshots of a node's entries in files; docs/snapshots.md describes their format."""
