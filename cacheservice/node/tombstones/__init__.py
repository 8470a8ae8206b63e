"""Remembers what was deleted or invalidated, so that no older write brings it back."""
