"""Snapshots and journals, to survive a restart of all nodes; see docs/operations/persistence.md."""
