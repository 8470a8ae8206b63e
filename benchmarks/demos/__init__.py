"""Demonstrations of the load on the database behind the cache."""
