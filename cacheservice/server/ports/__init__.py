"""The gRPC servers of a node, and the services that they offer."""
