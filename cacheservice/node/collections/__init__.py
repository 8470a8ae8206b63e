"""Sorted sets, hashes, lists and sets, each as the value of one entry.

A small collection is packed into the entry's bytes (see encoding.py), and a write copies it. A large one is a
pair of trees that the entry refers to (see large.py). Each kind has one interface for both forms, and
forms.py chooses between them.
"""
