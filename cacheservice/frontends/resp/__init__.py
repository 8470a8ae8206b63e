"""The Redis port: each node looks like one standalone Redis that holds all keys of the cluster."""
