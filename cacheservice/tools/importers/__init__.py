"""Imports entries from Redis, Valkey and other cacheservice clusters."""
