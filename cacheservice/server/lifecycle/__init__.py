"""Takes a node into the cluster and out of it."""
