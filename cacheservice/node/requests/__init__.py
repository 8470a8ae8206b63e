"""The path of a request: it is routed, forwarded if another node is its key's primary, and applied."""
