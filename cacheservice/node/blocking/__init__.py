"""Blocking pops: callers wait at any node until a list or a sorted set has an element for them.

A waiter stays on its client's node (waiters.py), and has a ticket in a line at the primary of each of its
keys (lines.py). The primary only says whose turn it is. The element is then taken by an ordinary pop, so a
lost or repeated message can delay a waiter, but cannot lose an element.
"""
