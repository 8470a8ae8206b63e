"""Authentication of callers, and authorization by method and key prefix."""
