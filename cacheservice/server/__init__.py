"""A node as a process: its services, its calls to other nodes, and its resource limits."""
