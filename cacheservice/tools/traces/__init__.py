"""Parses cache access logs of several formats into a common stream of requests."""
