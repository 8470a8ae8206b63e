"""Says whether a node is ready, which keys it serves, and why a key misses."""
