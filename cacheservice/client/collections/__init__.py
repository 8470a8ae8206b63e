"""Handles for the collection types: sorted sets, hashes, lists and sets."""
