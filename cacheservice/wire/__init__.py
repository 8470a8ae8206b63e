"""Encodings that nodes and clients share."""
