"""Blocking client, which makes its calls in the calling thread, and has a background thread for the rest."""
