"""Misses by cause: remembers why entries went, and counts the misses that follow."""
