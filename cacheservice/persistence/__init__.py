"""Snapshots and journals, which let a cluster survive a restart of all nodes; see docs/snapshots.md."""
