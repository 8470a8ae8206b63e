"""Measures the time without service, and the entries that are kept, when accidents hit real nodes."""
