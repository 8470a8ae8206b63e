"""Lists the entries of the whole cluster, for scans and exports."""
