"""Decides who loads a missing value, who waits for it, and how many loads run at a time."""
