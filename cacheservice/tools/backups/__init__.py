"""Writes the entries of a cluster to one file, and brings them back into a cluster of any size."""
