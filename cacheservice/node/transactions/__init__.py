"""Decides when a primary runs a transaction, and executes it on the shard."""
