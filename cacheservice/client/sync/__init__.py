"""Blocking client, whose calling threads take turns to run an event loop."""
