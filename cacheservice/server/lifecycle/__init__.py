"""Takes a node into the cluster and out of it, and keeps its process within its memory meanwhile."""
