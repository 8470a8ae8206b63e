"""Sorted sets, hashes, lists and sets, each as the value of one entry.

A collection is a single bytes object (see encoding.py), so the store, replication and snapshots treat it like
any other value. A write copies it: that takes 3 us for 100 KB, but up to 1 ms for 1 MB, because the allocator
maps so large a value to new pages each time.
"""
