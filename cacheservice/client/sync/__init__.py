"""Blocking client, which makes its calls on an event loop in a background thread."""
