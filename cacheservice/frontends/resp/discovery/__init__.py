"""Describes the cluster to clients for Redis Cluster and Sentinel. It places no keys: any node serves any."""
