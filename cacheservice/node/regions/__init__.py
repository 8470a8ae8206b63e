"""Asynchronous replication between clusters; see docs/design/regions.md."""
