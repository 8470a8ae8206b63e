"""Programs that run outside the nodes, as clients: import, backup, follow, load generation, access logs."""
