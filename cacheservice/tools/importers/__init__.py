"""Bring entries into a cluster: from Redis, Valkey and memcached, and from other clusters."""
