"""Implementations of the gRPC services, one file each."""
