"""Calls from Python and Go, beside those to Redis and memcached."""
