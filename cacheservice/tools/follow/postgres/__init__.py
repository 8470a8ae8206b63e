"""PostgreSQL as a source: logical replication with a temporary slot."""
