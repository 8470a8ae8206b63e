"""Keeps the changes of a key in order on their way to a replica, although they travel on several lanes."""
