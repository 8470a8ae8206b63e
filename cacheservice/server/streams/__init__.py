"""Streams the changes of keys, the messages of topics, and a node's states to their subscribers."""
