"""Connects a node to its peers: implements the core's `Transport` over gRPC, and carries gossip."""
