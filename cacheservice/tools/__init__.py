"""Programs that run outside the nodes, as clients: import, backup, load generation and access logs."""
