"""Topics: messages that reach the subscribers on all nodes, at most once, and are not kept."""
