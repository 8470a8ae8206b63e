"""Imports entries from Redis, Valkey, memcached and other cacheservice clusters."""
