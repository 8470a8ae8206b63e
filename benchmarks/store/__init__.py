"""The store of one node: speed, memory, hit ratio and compression."""
